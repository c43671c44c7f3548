"""Placement: even shares, little movement, and replicas in different zones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from fractions import Fraction
from math import ceil, floor
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cache.cluster.ids import MemberId
from cache.cluster.placement.assignment import Candidate, assign
from cache.cluster.placement.shares import replica_shares

Rows = Sequence[Sequence[MemberId]]

WEIGHTS = st.sampled_from([0, 1, 1, 1, 2, 7])
LABELS = st.sampled_from([None, "x", "y", "z"])
CANDIDATES = st.lists(
    st.tuples(st.integers(0, 11), WEIGHTS, LABELS, LABELS), max_size=9, unique_by=lambda t: t[0]
).map(
    lambda rows: [
        Candidate(id=member(number), weight=weight, host=host, zone=zone)
        for number, weight, host, zone in rows
    ]
)


def member(number: int) -> MemberId:
    return MemberId(f"node{number}#{number * 0x9E3779B97F4A7C15 % 2**64:016x}")


def equals(count: int, first: int = 0) -> list[Candidate]:
    return [Candidate(id=member(first + number)) for number in range(count)]


def in_zones(*sizes: int) -> list[Candidate]:
    zones = [zone for zone, size in enumerate(sizes) for _ in range(size)]
    return [Candidate(id=member(n), zone=f"zone{zone}") for n, zone in enumerate(zones)]


def nothing(partition_count: int) -> Rows:
    return [()] * partition_count


def copies(rows: Rows) -> Counter[MemberId]:
    return Counter(holder for row in rows for holder in row)


def owners(rows: Rows) -> Counter[MemberId]:
    return Counter(row[0] for row in rows)


def moved(before: Rows, after: Rows) -> int:
    return sum(holder not in old for old, new in zip(before, after, strict=True) for holder in new)


def place_of(candidate: Candidate) -> tuple[str | None, str]:
    host = f"#{candidate.id}" if candidate.host is None else candidate.host
    return candidate.zone, host


def check(rows: Rows, candidates: Sequence[Candidate], replica_count: int) -> None:
    """Assert what holds for every table, whatever came before it."""
    takers = {c.id: c for c in sorted(candidates, key=lambda c: c.id) if c.weight > 0}
    size = min(replica_count, len(takers))
    zones = min(size, len(Counter(c.zone for c in takers.values())))
    hosts = min(size, len(Counter(place_of(c) for c in takers.values())))
    for row in rows:
        holders = [takers[holder] for holder in row]
        assert len(row) == len(Counter(row)) == size
        assert len(Counter(c.zone for c in holders)) == zones
        assert len(Counter(place_of(c) for c in holders)) == hosts
    if takers:
        loads = copies(rows)
        for holder, share in zip(takers, shares(list(takers.values()), size), strict=True):
            assert floor(share * len(rows)) <= loads[holder] <= ceil(share * len(rows))


def shares(takers: list[Candidate], size: int) -> list[Fraction]:
    zones = list(Counter(taker.zone for taker in takers))
    places = list(Counter(place_of(taker) for taker in takers))
    return replica_shares(
        [taker.weight for taker in takers],
        [zones.index(taker.zone) for taker in takers],
        [places.index(place_of(taker)) for taker in takers],
        size,
    )


# -- properties of every table -------------------------------------------------------------------


@pytest.mark.slow
@given(st.data(), CANDIDATES, st.integers(0, 4), st.integers(1, 24))
@settings(max_examples=250, deadline=None)
def test_any_history_leads_to_a_sound_table_that_is_a_fixpoint(
    data: st.DataObject, candidates: list[Candidate], replica_count: int, partition_count: int
) -> None:
    """Sizes, places and caps hold; the order of candidates is nothing; a second run changes nothing."""
    holders = st.lists(st.integers(0, 11).map(member), max_size=5)
    previous = data.draw(
        st.lists(holders, min_size=partition_count, max_size=partition_count), label="previous"
    )

    rows = assign(previous, candidates, replica_count)

    check(rows, candidates, replica_count)
    assert assign(previous, data.draw(st.permutations(candidates)), replica_count) == rows
    assert assign(rows, candidates, replica_count) == rows


@pytest.mark.slow
@given(st.lists(CANDIDATES, min_size=2, max_size=6), st.integers(1, 4))
@settings(max_examples=60, deadline=None)
def test_changes_of_labels_weights_and_members_keep_tables_sound(
    epochs: list[list[Candidate]], replica_count: int
) -> None:
    """Members move between zones only by restarting, but the algorithm need not rely on that."""
    rows: Rows = nothing(30)
    for candidates in epochs:
        rows = assign(rows, candidates, replica_count)
        check(rows, candidates, replica_count)


@pytest.mark.slow
@given(st.integers(1, 12), st.integers(1, 4), st.integers(1, 64), st.data())
@settings(max_examples=100, deadline=None)
def test_owners_never_exceed_an_even_share(
    count: int, replica_count: int, partition_count: int, data: st.DataObject
) -> None:
    """With equal members the bound ceil(P/n) can always be met by roles alone (Hall's theorem)."""
    holders = st.lists(st.integers(0, 15).map(member), max_size=3)
    previous = data.draw(st.lists(holders, min_size=partition_count, max_size=partition_count))

    rows = assign(previous, equals(count), replica_count)

    assert max(owners(rows).values()) <= ceil(partition_count / count)


def test_without_candidates_nobody_holds_anything() -> None:
    """All weights 0 is the same as nobody there."""
    assert assign(nothing(2), [], 2) == [(), ()]
    assert assign([[member(1)]], [Candidate(id=member(1), weight=0)], 2) == [()]


def test_an_empty_history_gives_this_table() -> None:
    """Golden: every release must compute the same, or a mixed cluster would fight over it."""
    rows = assign(nothing(8), equals(4), 2)

    numbers = [[int(holder[4 : holder.index("#")]) for holder in row] for row in rows]
    assert numbers == [[1, 2], [0, 3], [3, 0], [2, 1], [0, 2], [1, 3], [3, 0], [2, 1]]


# -- stickiness ----------------------------------------------------------------------------------


def test_the_first_surviving_backup_becomes_the_owner() -> None:
    """Step 1: a change of role, not a copy."""
    row = assign([[member(9), member(1), member(0)]], equals(3), 3)[0]

    assert row == (member(1), member(0), member(2))


def test_surplus_copies_that_share_a_place_go_first() -> None:
    """The owner stays, and the zone rule needs no new copy."""
    zones = {0: "x", 1: "x", 2: "y"}
    candidates = [Candidate(id=member(number), zone=zone) for number, zone in zones.items()]

    assert assign([[member(0), member(1), member(2)]], candidates, 2) == [(member(0), member(2))]


@pytest.mark.parametrize("partition_count", [271, 1024])
@pytest.mark.parametrize("count", [3, 10])
def test_a_join_and_a_leave_move_the_optimum(partition_count: int, count: int) -> None:
    """Join: 1/(n+1) of all copies; leave: what the leaver held (§4.2; at most 1.02 × optimum)."""
    before = assign(nothing(partition_count), equals(count), 2)

    joined = assign(before, equals(count + 1), 2)
    left = assign(joined, equals(count, first=1), 2)

    assert 0 < moved(before, joined) <= 1.02 * 2 * partition_count / (count + 1)
    assert moved(joined, left) == copies(joined)[member(0)]


@pytest.mark.parametrize("sizes", [(3, 3, 3), (4, 3, 3), (5, 3, 2)])
def test_a_leave_in_zones_moves_little_more_than_the_optimum(sizes: tuple[int, ...]) -> None:
    """§4.3 measured 1.01 to 1.07 times the optimum."""
    candidates = in_zones(*sizes)
    before = assign(nothing(1024), candidates, 2)

    after = assign(before, candidates[1:], 2)

    assert moved(before, after) <= 1.008 * copies(before)[member(0)]


@pytest.mark.parametrize("count", [3, 10, 100])
def test_a_dead_owner_is_followed_by_a_holder_of_a_copy(count: int) -> None:
    """Promotion of at least 0.95 (§4.4): failover must not wait for data."""
    before = assign(nothing(1024), equals(count), 2)

    after = assign(before, equals(count - 1, first=1), 2)

    orphaned = [p for p, row in enumerate(before) if row[0] == member(0)]
    assert sum(after[p][0] in before[p] for p in orphaned) >= 0.95 * len(orphaned) > 0


def test_the_work_of_a_dead_owner_is_spread() -> None:
    """Its partitions do not fall on one neighbour, as with "next on the ring"; §4.2 measured 1.4."""
    before = assign(nothing(1024), equals(10), 2)

    backups = Counter(row[1] for row in before if row[0] == member(0))

    assert len(backups) == 9
    assert max(backups.values()) <= 2 * owners(before)[member(0)] / 9


@pytest.mark.slow
def test_300_joins_and_leaves_keep_every_property() -> None:
    """Fixed seed; 4 to 25 members, as in §4.2: caps hold at each step, movement stays optimal."""
    rng = Random(4)
    candidates = equals(8)
    rows: Rows = assign(nothing(128), candidates, 2)
    total = optimum = promoted = orphaned = 0.0
    for number in range(100, 400):
        before, load = rows, copies(rows)
        joins = len(candidates) < 5 or (len(candidates) < 25 and rng.random() < 0.5)
        if joins:
            candidates = [*candidates, Candidate(id=member(number))]
            optimum += 2 * 128 / len(candidates)
        else:
            gone = candidates.pop(rng.randrange(len(candidates)))
            optimum += load[gone.id]
        rows = assign(before, candidates, 2)
        check(rows, candidates, 2)
        assert max(owners(rows).values()) <= ceil(128 / len(candidates))
        total += moved(before, rows)
        if not joins:
            lost = [p for p, row in enumerate(before) if row[0] == gone.id]
            orphaned += len(lost)
            promoted += sum(rows[p][0] in before[p] for p in lost)
    assert total <= 1.02 * optimum
    assert promoted >= 0.95 * orphaned


def test_a_join_changes_few_owners() -> None:
    """Each change is a hand-over; the joiner's share of owners is the least possible."""
    before = assign(nothing(128), equals(4), 3)

    after = assign(before, equals(5), 3)

    changed = [p for p in range(128) if before[p][0] != after[p][0]]
    assert len(changed) <= 1.5 * 128 / 5


# -- weights, zones, hosts -----------------------------------------------------------------------


def test_weight_0_gets_nothing_and_weight_2_gets_double() -> None:
    """Shares follow weights, for copies and for owners."""
    candidates = [
        *equals(4),
        Candidate(id=member(10), weight=2),
        Candidate(id=member(11), weight=0),
    ]

    rows = assign(nothing(600), candidates, 2)

    assert copies(rows) == {**dict.fromkeys(map(member, range(4)), 200), member(10): 400}
    assert owners(rows) == {**dict.fromkeys(map(member, range(4)), 100), member(10): 200}


def test_a_member_whose_weight_falls_to_0_is_emptied() -> None:
    """Weight 0 is how an operator drains a member that stays."""
    before = assign(nothing(90), equals(3), 2)

    after = assign(before, [Candidate(id=member(0), weight=0), *equals(2, first=1)], 2)

    assert member(0) not in copies(after)


@pytest.mark.parametrize("sizes", [(3, 3, 3), (4, 3, 3), (5, 3, 2), (8, 1, 1)])
@pytest.mark.parametrize("replica_count", [2, 3, 4])
def test_no_two_copies_share_a_zone_while_another_is_free(
    sizes: tuple[int, ...], replica_count: int
) -> None:
    """Also after members of a zone died: 0 violations (§4.3)."""
    candidates = in_zones(*sizes)
    before = assign(nothing(271), candidates, replica_count)

    after = assign(before, candidates[2:], replica_count)

    check(before, candidates, replica_count)
    check(after, candidates[2:], replica_count)


def test_the_death_of_a_zone_loses_no_partition() -> None:
    candidates = in_zones(4, 3, 3)

    rows = assign(nothing(271), candidates, 2)

    survivors = [candidate.id for candidate in candidates[4:]]
    assert all(any(holder in survivors for holder in row) for row in rows)


def test_no_two_copies_share_a_host_while_another_is_free() -> None:
    """Several processes on each machine, the usual way to run Python."""
    candidates = [Candidate(id=member(n), host=f"host{n % 3}") for n in range(9)]

    rows = assign(nothing(271), candidates, 3)

    check(rows, candidates, 3)
    assert all(len(Counter(int(h[4 : h.index("#")]) % 3 for h in row)) == 3 for row in rows)
    assert max(owners(rows).values()) <= ceil(271 / 9)


def test_a_new_zone_draws_one_copy_of_everything() -> None:
    """Two copies in one zone are worth moving as soon as there is a second zone; owners stay in place."""
    old, new = in_zones(4), Candidate(id=member(9), zone="new")
    before = assign(nothing(64), old, 2)

    after = assign(before, [*old, new], 2)

    assert copies(after)[new.id] == 64
    assert moved(before, after) == 64
