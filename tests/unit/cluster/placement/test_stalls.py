"""The length of a stall decides whether a member may be outlived, and whether it can outlive others."""

from __future__ import annotations

import pytest

from cache.cluster.config import ClusterConfig
from cache.cluster.placement.stalls import MERGE_SECONDS, Stalls

LIFETIME = 600.0
RUN_SECONDS = 1000.0


def stalled_for(seconds: float) -> Stalls:
    """Return the stalls of a member that ran for `RUN_SECONDS`, and has just resumed."""
    now = 0.0
    config = ClusterConfig.local(tombstone_lifetime=LIFETIME)
    stalls = Stalls(config, lambda: now)
    stalls.validity.until = RUN_SECONDS
    now = RUN_SECONDS + seconds
    return stalls


def test_a_member_may_be_outlived_early_enough_for_its_merge() -> None:
    assert not stalled_for(LIFETIME - MERGE_SECONDS - 1).may_be_outlived
    assert stalled_for(LIFETIME - MERGE_SECONDS + 1).may_be_outlived


def test_a_short_stall_does_not_restart_the_uptime() -> None:
    """A member that stalls now and then would otherwise never outlive a paused one."""
    stalls = stalled_for(2.0)

    stalls.mark_checked()

    assert RUN_SECONDS + 2.0 == stalls.uptime


@pytest.mark.parametrize(
    ("below", "since", "expected"),
    [(0.4, 0.0, False), (0.6, 0.0, True), (0.6, 0.9, True), (0.6, 1.0, False)],
)
def test_only_a_long_recent_lack_of_the_quorum_counts(
    below: float, since: float, *, expected: bool
) -> None:
    """The times are fractions of `tombstone_lifetime`."""
    now = 0.0
    stalls = Stalls(ClusterConfig.local(tombstone_lifetime=LIFETIME), lambda: now)

    now = RUN_SECONDS
    stalls.note_writable(is_writable=True)
    now += below * LIFETIME
    stalls.note_writable(is_writable=False)
    now += since * LIFETIME
    stalls.note_writable(is_writable=True)

    assert expected == stalls.had_write_outage


@pytest.mark.parametrize("seconds", [0.6 * LIFETIME, 0.9 * LIFETIME])
def test_a_member_that_resumes_shortly_before_the_limit_outlives_nobody(seconds: float) -> None:
    """Others that were suspended with it may resume after the limit."""
    assert 0.0 == stalled_for(seconds).uptime
