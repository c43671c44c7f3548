"""The number of members that a deploy waits for."""

import pytest

from cache.cluster import ClusterConfig, LimitsConfig
from cache.cluster.dumps.footprint import Footprint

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
