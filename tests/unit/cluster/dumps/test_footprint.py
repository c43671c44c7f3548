"""The number of members that a deploy waits for."""

import pytest

from cache.cluster import ClusterConfig, LimitsConfig
from cache.cluster.dumps.footprint import Footprint, is_crowded
from cache.cluster.ids import MemberId
from cache.cluster.placement.table import Row, Table, TableVersion

LIMIT = 64 << 20


@pytest.mark.parametrize(("fill", "needed"), [(0.75, 1), (0.99, 4), (1.5, 4)])
def test_entries_that_nearly_fill_one_member_wait_for_all_successors(
    fill: float, needed: int
) -> None:
    config = ClusterConfig(limits=LimitsConfig(memory_bytes_max=LIMIT))

    assert needed == Footprint(4, fill * LIMIT).members_needed(config, replaced=4)


@pytest.mark.parametrize(("fill", "needed"), [(1.125, 3), (1.13, 4)])
def test_a_single_member_waits_for_a_successor_if_the_others_would_be_nearly_full(
    fill: float, needed: int
) -> None:
    """It may be the first of a full stop, whose signals arrive a moment apart."""
    config = ClusterConfig(limits=LimitsConfig(memory_bytes_max=LIMIT))

    assert needed == Footprint(4, fill * LIMIT).members_needed(config, replaced=1)


@pytest.mark.parametrize(
    ("backups", "fill", "overloads"), [("cc", 1.0, False), ("cc", 1.1, True), ("cd", 2.2, False)]
)
def test_the_only_worker_of_a_host_is_overloaded_if_the_cache_exceeds_its_limit(
    backups: str, fill: float, *, overloads: bool
) -> None:
    """An even table gives no reason to wait for further members, however full they get."""
    config = ClusterConfig(limits=LimitsConfig(memory_bytes_max=LIMIT))
    rows = tuple(Row(1, (MemberId(a), MemberId(b)), ()) for a, b in zip("ab", backups, strict=True))
    table = Table(TableVersion(1, MemberId("a")), (), rows, {})

    assert overloads == Footprint(3, fill * LIMIT).overloads_one(table, config)
    assert not Footprint(3, fill * LIMIT, replicas_max=2).overloads_one(table, config)


@pytest.mark.parametrize(
    ("member", "backups", "fill", "expected"),
    [
        ("c", "cc", 0.75, False),
        ("c", "cc", 0.8, True),
        ("a", "cc", 3, False),
        ("c", "cd", 3, False),
    ],
)
def test_a_member_is_crowded_only_if_further_workers_would_relieve_it(
    member: str, backups: str, fill: float, *, expected: bool
) -> None:
    rows = tuple(Row(1, (MemberId(a), MemberId(b)), ()) for a, b in zip("ab", backups, strict=True))
    table = Table(TableVersion(1, MemberId("a")), (), rows, {})

    assert expected == is_crowded(MemberId(member), table, fill)
