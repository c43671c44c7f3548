"""Fits a member's start and leave to the two timeouts after which gunicorn's master kills a worker.

* `--timeout` counts from the worker's last heartbeat, and a worker sends none while it starts or exits.
  A reload would thus kill all holders of a large cache at once, so the member sends heartbeats, too.
  The member also postpones a blocked worker's kill until its leave ends.
* `--graceful-timeout` counts from a stop, and nothing extends it. A migration ends in time for a dump.

Under any other server, these functions have no effect.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

HEARTBEAT_INTERVAL: Final = 1.0
"""Seconds between two heartbeats of a starting or leaving member."""

MIGRATION_SHARE: Final = 2 / 3
"""The share of the time until the kill that a migration may take. The dump gets the rest."""

STOP_SHARE: Final = 3 / 4
"""The share of the graceful timeout after which the caches close. The member gets the rest."""

TIMEOUT_MARGIN: Final = 1.0
"""The member postpones the kill this many seconds before `--timeout`, and closes the caches this many
seconds after it. The master also checks only once a second.
"""

POSTPONED_SECONDS: Final = 10.0
"""Seconds for which the kill of a blocked worker is postponed. A leave then sends its own heartbeats."""


@dataclass(slots=True)
class _Master:
    heartbeat_file: int
    """The modification time of this file is the instant of the last heartbeat.
    An access time of 0 marks a heartbeat of `poll_timeout`. Any other heartbeat replaces both times, so the
    mark also shows that the worker has sent none since.
    """
    graceful_timeout: float
    timeout: float = 0.0
    """The value of `--timeout`. 0 turns it off."""
    worker: Any = None  # Any: an object of gunicorn
    stopped_at: float = math.inf
    times_out_at: float = math.inf


_masters: Final[dict[int, _Master]] = {}
"""The master of this process by the worker's process id, so that a forked child has none."""


def attach(worker: Any) -> None:  # Any: an object of gunicorn
    """Record the master of `worker`, if this process is that worker. Idempotent."""
    if worker.pid == os.getpid() and worker.pid not in _masters:
        with suppress(OSError, ValueError):  # gunicorn closes its own descriptor before `atexit`.
            file, settings = os.dup(worker.tmp.fileno()), worker.cfg
            _masters[worker.pid] = _Master(
                file, settings.graceful_timeout, settings.timeout, worker
            )
            _limit_uvicorn(worker)


def attached_worker() -> Any:  # Any: an object of gunicorn
    """Return the worker that this process runs, or None."""
    master = _masters.get(os.getpid())
    return None if master is None else master.worker


def _limit_uvicorn(worker: Any) -> None:  # Any: an object of gunicorn
    """Let uvicorn's worker wait for its requests for only half of the time, unless it has its own limit.

    One open stream would otherwise keep the lifespan from ending until the kill.
    """
    config = getattr(worker, "config", None)
    if config is not None and getattr(config, "timeout_graceful_shutdown", 0) is None:
        config.timeout_graceful_shutdown = worker.cfg.graceful_timeout / 2


def note_stop() -> None:
    """Record when this worker began to stop, and postpone `--timeout` by the graceful timeout.

    At a reload, the other workers hand all entries to a busy one, whose request may be about to time out.
    """
    if master := _masters.get(os.getpid()):
        master.stopped_at = min(master.stopped_at, _now())
        send_heartbeat(master.stopped_at + master.graceful_timeout - _now())


def is_stop_out_of_time() -> bool:
    """Return whether `STOP_SHARE` of the graceful timeout has passed since `note_stop`."""
    master = _masters.get(os.getpid())
    return master is not None and _now() >= master.stopped_at + STOP_SHARE * master.graceful_timeout


def poll_timeout() -> bool:
    """Postpone the kill shortly before `--timeout`. Return True once the worker has exceeded that timeout.

    Call this several times in each `TIMEOUT_MARGIN`. After True, call `allow_kill` as soon as possible.
    """
    if (master := _masters.get(os.getpid())) is None or not master.timeout:
        return False
    with suppress(OSError):
        heartbeat, now = os.fstat(master.heartbeat_file), _now()
        if heartbeat.st_atime == 0:
            return now >= master.times_out_at
        if now >= heartbeat.st_mtime + master.timeout - TIMEOUT_MARGIN:
            master.times_out_at = now + 2 * TIMEOUT_MARGIN
            # The master adds the timeout to this instant.
            os.utime(master.heartbeat_file, (0, now + POSTPONED_SECONDS - master.timeout))
    return False


def allow_kill() -> None:
    """Withdraw this worker's heartbeats and send no more, so that the master kills it for its timeout."""
    if master := _masters.pop(os.getpid(), None):
        with suppress(OSError):
            os.utime(master.heartbeat_file, (0, _now() - master.timeout))


def send_heartbeat(seconds: float) -> None:
    """Make `--timeout` count from `seconds` after now, unless it counts from a later instant already."""
    if master := _masters.get(os.getpid()):
        with suppress(OSError):
            instant = max(_now() + seconds, os.fstat(master.heartbeat_file).st_mtime)
            os.utime(master.heartbeat_file, (instant, instant))


def send_heartbeats_during(work: asyncio.Future[None], seconds: float) -> None:
    """Send heartbeats from the event loop until `work` is done, for approximately `seconds` at most."""
    if os.getpid() in _masters and seconds > 0 and not work.done():
        send_heartbeat(HEARTBEAT_INTERVAL)
        rest = seconds - HEARTBEAT_INTERVAL
        work.get_loop().call_later(HEARTBEAT_INTERVAL, send_heartbeats_during, work, rest)


def migration_seconds_max() -> float:
    """Return the seconds that a migration may take from now, or infinity."""
    if (master := _masters.get(os.getpid())) is None:
        return math.inf
    seconds_left = master.graceful_timeout - max(0.0, _now() - master.stopped_at)
    # A worker that has outlived the timeout is part of a reload, which ends with no such kill.
    return MIGRATION_SHARE * seconds_left if seconds_left > 0 else math.inf


def _now() -> float:
    """Return the instant by the master's clock. Unlike `SystemClock`, it stops during a suspension."""
    return time.monotonic()
