"""The settings of an `App`."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from cache.cluster.config.checks import require_at_most
from cache.cluster.config.limits import AGE_MAX, MIB
from cache.database.jobs.placement import WEIGHT_MAX, check_labels, check_resources
from cache.errors import ConfigError, require
from cache.values.durations import parse_ttl
from cache.values.options import read_fields

BACKOFF_MAX: Final = 300.0
"""Seconds of the longest pause before a retry, unless the first pause is longer."""


DAY: Final = 86_400.0

NAME_LENGTH_MAX: Final = 256

STEPS_MAX: Final = 1_000_000
"""The steps of a clean-up have the numbers above this."""

Duration = float | timedelta | str
"""Seconds, a `timedelta`, or text such as "1h30m"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AppConfig:
    """Timeouts and limits of durable work.

    A duration is seconds, a `timedelta` or text such as "30d". A size is bytes or text such as "64MiB".

    Give all workers the same values, except for `weight`, `worker_name`, `queues`, `tags` and `resources`.
    """

    operation_timeout: float = 10.0
    """Time for `submit` or another call to reach the disk. A method of an entity may take half of it."""

    session_ttl: float = 300.0
    """Time for which a living worker may be silent, as when a task holds the GIL, before others take its
    runs and `cache worker` replaces it. That counts as a crash. The runs of a worker that died move at once.
    """

    leave_timeout: float = 20.0
    """Time for running tasks to finish at shutdown. gunicorn and Kubernetes kill a process after 30 s."""

    cleanup_timeout: float = 10.0
    """Time for which a cancelled body may run on, apart from the tasks that it calls to clean up."""

    bodies_max: int = 100
    """Runs that one worker starts at once, and as many again of those that workflows have submitted.

    A run that sleeps or waits does not count. It continues without a slot, because it may hold a lock.
    """

    weight: int = 1
    """This worker's share of the work, relative to the others: 1 to 100."""

    worker_name: str | None = None
    """The name by which `Workers` selects this worker; the host's name by default. Several may share one."""

    queues: Collection[str] = ()
    """The queues that this worker serves; all by default. "default" stands for the tasks without one."""

    tags: Collection[str] = ()
    """Properties by which `Workers` selects this worker, such as "gpu"."""

    resources: Mapping[str, int] = field(default_factory=dict)
    """Amounts that the runs in this worker share, in any units: `{"cpu": 8, "memory": 32_000}`.
    They are counted, not measured or enforced.
    """

    threads_max: int = 16
    """Calls of blocking tasks that execute at once in one worker."""

    waiting_max: int | None = None
    """Unfinished runs of one task beyond which `submit` raises `OverloadedError`. Workflows are exempt."""

    crashes_max: int = 3
    """A run fails when its worker has died or frozen this often without the run making progress."""

    payload_bytes_max: int = 16 * MIB
    """Size of the arguments of a run, a result, a signal or the state of an entity."""

    steps_max: int = 500_000
    """Steps of one run. `restart` begins a new count, and a `map` is one step."""

    run_bytes_max: int = 256 * MIB
    """Size of all steps of one run. Its unread signals may take as much again, and so may its output."""

    raft_bytes_max: int | None = None
    """Size of the database in a Raft group above which new work is rejected."""

    history_bytes_max: int = 1024 * MIB
    """Size of the finished runs above which the oldest go early. Failed ones stay, and keys for a day."""

    keep_finished: float = 7 * DAY
    """Time for which a finished run without a key is remembered."""

    keep_keyed: float = 7 * DAY
    """Time for which a key is remembered after its run or its call of an entity has finished."""

    keep_failed: float = 7 * DAY
    """Time for which a failed run can be inspected and retried."""

    def __post_init__(self) -> None:
        read_fields(self)
        require_at_most(
            self,
            payload_bytes_max=32 * MIB,
            operation_timeout=3600,
            weight=WEIGHT_MAX,
            steps_max=STEPS_MAX,
        )
        check_labels("worker_name", () if self.worker_name is None else [self.worker_name])
        object.__setattr__(self, "queues", check_labels("queues", self.queues))
        object.__setattr__(self, "tags", check_labels("tags", self.tags))
        object.__setattr__(self, "resources", check_resources(self.resources))
        least = self.keep_receipts
        rule = f"must be at least {least:g} s, or a delayed retry of a call could take effect twice"
        for name in ("keep_finished", "keep_keyed", "keep_failed"):
            require(getattr(self, name) >= least, name, getattr(self, name), rule)

    @property
    def keep_receipts(self) -> float:
        """Seconds within which the library may repeat a call."""
        return AGE_MAX + 2 * self.operation_timeout


def check_name(what: str, name: object, *, length_max: int = NAME_LENGTH_MAX) -> str:
    """Return `name`, or raise `ConfigError` unless it is printable text of a permitted length."""
    if not isinstance(name, str):
        raise ConfigError(f"{what}={name!r:.300}: must be a str")
    if not (0 < len(name) <= length_max and name.isprintable()):
        raise ConfigError(f"{what}={name!r:.300}: must be 1 to {length_max} printable characters")
    return name


def check_queue(queue: object) -> str:
    """Return `queue`, or raise `ConfigError` if no queue can have that name."""
    name = check_name("queue", queue)
    require(":" not in name, "queue", queue, "must not contain a colon")
    return name


def check_count(name: str, value: object, least: int) -> None:
    """Raise `ConfigError` unless `value` is a whole number of at least `least`."""
    is_valid = type(value) is int and least <= value < 2**63
    require(is_valid, name, value, f"must be a whole number of at least {least}")


def check_run_id(run_id: object) -> str:
    """Return `run_id`, or raise `ConfigError` if no run can have it."""
    return check_name("run_id", run_id, length_max=4 * NAME_LENGTH_MAX)


def instant(name: str, when: datetime | float) -> float:
    """Return the seconds since the Unix epoch, or raise `ConfigError` unless `when` is an instant."""
    if isinstance(when, datetime):
        rule = "has no time zone; write datetime(…, tzinfo=ZoneInfo('Europe/Berlin')), or `.astimezone()`"
        require(when.utcoffset() is not None, name, when, rule)
        return when.timestamp()
    is_number = type(when) in (int, float) and math.isfinite(when)
    require(
        is_number,
        name,
        when,
        "must be a datetime with a time zone, or seconds since the Unix epoch",
    )
    return float(when)


def seconds(name: str, duration: Duration) -> float:
    """Return a duration in seconds. A negative one counts as 0, because its end has passed.

    Raises:
        ConfigError: the duration is not understood or not finite. The message begins with `name`.
    """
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


def limit_of(name: str, duration: Duration | None) -> float | None:
    """Return the seconds of a limit in time, if there is one, or raise `ConfigError`."""
    limit = None if duration is None else seconds(name, duration)
    require(limit != 0, name, duration, "must be above 0, or None for no limit")
    return limit
