"""A quorum read chooses its backups."""

import itertools
from collections import Counter

import pytest

from cache.cluster.ids import Address
from cache.cluster.owner.quorum import Tally

A, B, C = BACKUPS = Address("a:1"), Address("b:1"), Address("c:1")
KEY, OTHER = (0, b"key"), (1, b"other")


def test_a_read_queries_only_the_backups_that_it_needs() -> None:
    tally = Tally({KEY: [A, B], OTHER: [C, B]}, 1)

    assert [A, B] == tally.next_backups(Counter(), is_late=False)
    assert [] == tally.next_backups(Counter(), is_late=False)


def test_a_backup_with_an_abandoned_query_is_no_spare() -> None:
    tally, abandoned = Tally({KEY: BACKUPS}, 1), Counter([A])

    assert [B] == tally.next_backups(abandoned, is_late=False)
    assert [C] == tally.next_backups(abandoned, is_late=True)
    tally.end(B, has_responded=False)
    assert [] == tally.next_backups(abandoned, is_late=True)
    tally.end(C, has_responded=False)
    assert [A] == tally.next_backups(abandoned, is_late=True)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("needed", [1, 2])
def test_a_read_succeeds_exactly_if_each_key_has_enough_healthy_backups(
    needed: int, is_late: bool
) -> None:
    subsets = [one for count in range(4) for one in itertools.combinations(BACKUPS, count)]
    for first, second, healthy, slow in itertools.product(subsets, repeat=4):
        tally, pending = Tally({KEY: first, OTHER: second}, needed), list[Address]()
        while pending := pending + tally.next_backups(Counter(slow), is_late=is_late):
            address = pending.pop(0)
            tally.end(address, has_responded=address in healthy)

        is_enough = all(len({*backups} & {*healthy}) >= needed for backups in (first, second))
        assert is_enough == (not tally.missing), (first, second, healthy, slow)
