"""The settings of an `App`."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, cast

from cache.cluster.config.checks import require_at_most
from cache.cluster.config.limits import MIB
from cache.cluster.transport.inbound import AGE_MAX
from cache.durable.placement import WEIGHT_MAX, check_labels, check_resources
from cache.durations import parse_ttl
from cache.errors import ConfigError, require
from cache.options import require_numbers

DAY: Final = 86_400.0

HOLDS_PER_LEASE: Final = 3
"""Requests for a placed run within one lease. The last two thirds of the lease are `session_ttl`."""

Duration = float | timedelta | str
"""Seconds, a `timedelta`, or text such as "1h30m"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AppConfig:
    """Timeouts and limits of durable work. Durations are seconds.

    Give all workers the same values, except for `weight`, `worker_name`, `tags` and `resources`.
    """

    operation_timeout: float = 10.0
    """Time for `submit` or another call to reach the disk. It outlasts `session_ttl`, so that a call
    survives a worker that hangs. A method of an entity may take half of it.
    """

    session_ttl: float = 5.0
    """Time for which a worker may hang or block its event loop before others take its work. The work of a
    worker that died moves at once.
    """

    leave_timeout: float = 20.0
    """Time for running tasks to finish at shutdown. gunicorn and Kubernetes kill a process after 30 s."""

    cleanup_timeout: float = 10.0
    """Time in which a cancelled run may still make steps."""

    bodies_max: int = 100
    """Runs that execute at once in one worker. A run that sleeps or waits for a signal does not count.

    After such a wait, a run continues at once, because it may hold a lock. Its next call of a task waits
    for a slot, but one call of each task may execute beyond this limit. Runs that wait for locks
    give up their slots if no slot becomes free for a while.
    """

    weight: int = 1
    """This worker's share of the work, relative to the others: 1 to 100."""

    worker_name: str | None = None
    """The name by which `Workers` selects this worker; the host's name by default. Several may share one."""

    tags: Collection[str] = ()
    """Properties by which `Workers` selects this worker, such as "gpu"."""

    resources: Mapping[str, int] = field(default_factory=dict)
    """Amounts that the runs in this worker share, in any units: `{"cpu": 8, "memory": 32_000}`.
    They are counted, not measured or enforced.
    """

    threads_max: int = 16
    """Calls of blocking tasks that execute at once in one worker."""

    waiting_max: int = 100_000
    """Unfinished runs of one queue, or of one task in one worker. Beyond it `submit` waits, then raises."""

    crashes_max: int = 3
    """A run fails when its worker has died this often without the run making progress."""

    payload_bytes_max: int = 2 * MIB
    """Size of the arguments of a call, a result, a signal or the state of an entity.

    A worker starts only if this is at least 128 KiB below the `limits.frame_bytes_max` of its network.
    """

    steps_max: int = 10_000
    """Steps of one run. `restart` begins a new count."""

    run_bytes_max: int = 8 * MIB
    """Size of all steps of one run. Its unread signals may take as much again."""

    raft_bytes_max: int = 128 * MIB
    """Size of all records in a Raft group above which new work is rejected. Voters keep them in memory."""

    keep_finished: float = 90.0
    """Time for which a finished run without a key is remembered. It outlasts every retry of `submit`."""

    keep_keyed: float = DAY
    """Time for which a key is remembered after its run or its call of an entity has finished."""

    keep_failed: float = 7 * DAY
    """Time for which a failed run can be inspected and retried."""

    def __post_init__(self) -> None:
        require_numbers(self)
        require_at_most(self, payload_bytes_max=32 * MIB, operation_timeout=3600, weight=WEIGHT_MAX)
        check_labels("worker_name", () if self.worker_name is None else [self.worker_name])
        object.__setattr__(self, "tags", check_labels("tags", self.tags))
        object.__setattr__(self, "resources", check_resources(self.resources))
        least = AGE_MAX + 2 * self.operation_timeout
        rule = f"must be at least {least:g} s, or a delayed retry of a call could take effect twice"
        for name in ("keep_finished", "keep_keyed", "keep_failed"):
            require(getattr(self, name) >= least, name, getattr(self, name), rule)

    def grace(self, *, is_keyed: bool) -> float:
        """Return the seconds for which a new owner keeps a result, even if its own clock finds it expired.

        A caller may still be retrying, and the previous owner's clock may have been behind. After a long
        outage, a step may also be about to repeat its keyed call.
        """
        return self.keep_finished if is_keyed else 2 * self.operation_timeout

    @property
    def reservation_lease(self) -> float:
        """Seconds without a message after which a worker and an owner both give up a placed run."""
        return 1.5 * self.session_ttl

    @property
    def reservation_hold(self) -> float:
        """Seconds between two requests for a placed run. The rest of the lease allows for a pause."""
        return self.reservation_lease / HOLDS_PER_LEASE


def seconds(name: str, duration: Duration) -> float:
    """Return a duration in seconds. A negative one counts as 0, because its end has passed.

    Raises:
        ConfigError: the duration is not understood or not finite. The message begins with `name`.
    """
    if isinstance(cast(object, duration), datetime):  # cast: a caller without type checks
        raise ConfigError(
            f"{name}={duration}: must be a duration; write `when - datetime.now(when.tzinfo)`, or"
            " `when - await now()` in a workflow"
        )
    if isinstance(duration, timedelta):
        duration = duration.total_seconds()
    if isinstance(duration, (int, float)) and -math.inf < duration <= 0:
        return 0.0
    try:
        parsed = parse_ttl(duration)
    except ValueError:
        parsed = None
    if parsed is None:
        raise ConfigError(
            f"{name}={duration!r}: must be seconds, a timedelta, or text such as '1h30m'"
        )
    return parsed
