"""`Supervisor`: keeps a number of children working, and records why each one has ended.

A child is killed first and removed from the database afterwards, because it may be frozen inside a
transaction. The other workers leave that removal to its supervisor for a moment, see `peers.py`.
"""

from __future__ import annotations

import enum
import signal
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, suppress
from random import Random
from typing import Final, TypeVar

from cache.database.jobs.kills import Culprit, Executing, RemoveKilled
from cache.database.jobs.members import DrainWorker, Interrupted, RemoveWorker
from cache.database.jobs.operation import Operation
from cache.database.jobs.rows import lane_of
from cache.database.jobs.values import Failure
from cache.database.memory import InMemory
from cache.durable.app import App
from cache.durable.bridge import Bridge
from cache.durable.supervisor.loading import load
from cache.durable.supervisor.messages import WorkerSettings
from cache.durable.supervisor.process import WorkerProcess
from cache.errors import CacheError, ConfigError
from cache.runtime.logs import GuardedLogger
from cache.runtime.retries import Backoff
from cache.runtime.system.processes import resident_bytes

logger = GuardedLogger(__name__)

R = TypeVar("R")

TICK: Final = 0.05
"""Seconds between two looks at a child's deadlines and memory."""

CRASH_LOOP: Final = Backoff(first=0.5, longest=30.0)
"""The pause before a replacement, from the second crash in a row."""

STEADY: Final = 10.0
"""Seconds of life after which a child's crash begins a new row."""

FAILED_STARTS_MAX: Final = 3
"""Failed starts after which the supervisor gives up, unless a child has ever started: an outage may end."""

BLOCKED: Final = 2.0
"""Seconds of silence after which a child with a task beyond its timeout is killed at once."""

RETIRING_MAX: Final = 3
"""Children that finish their runs beside each one that claims. Beyond it, a replacement waits."""

HALT_WAIT: Final = 2.0
"""Seconds after the second signal for which the supervisor tries to give the runs back."""


class Cause(enum.Enum):
    """The reason for which a child ends."""

    EXIT = enum.auto()
    TIMEOUT = enum.auto()
    MEMORY = enum.auto()
    FREEZE = enum.auto()
    SHUTDOWN = enum.auto()


def supervise(settings: WorkerSettings) -> int:
    """Run the workers until a signal; return the exit code. Only the main thread may call this.

    Raises:
        ConfigError: the app cannot be found, or keeps its runs in memory.
    """
    app = load(settings)
    if isinstance(app._session.location, InMemory):
        raise ConfigError(
            "local:// keeps its runs in one process, where no worker can reach them; write"
            " cluster://siblings/APP or postgresql://…"
        )
    with closing(Bridge(app, worker=False)) as jobs:
        return Supervisor(app, jobs, settings).run()


class Supervisor:
    """Watches each child from a thread of its own."""

    def __init__(self, app: App, jobs: Bridge, settings: WorkerSettings) -> None:
        self._app, self._jobs, self._settings = app, jobs, settings
        self._permits = threading.Semaphore(settings.processes)
        """One for each child that claims runs. A child that retires passes its own on."""
        self._signals = 0
        """The first stops the children gracefully, and the second at once."""
        self._has_started = False
        self._stopping = threading.Event()

    def run(self) -> int:
        """Return 0 after a graceful stop, 130 after a second signal, and 1 if children cannot start."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._count_signal)
        count, threads = self._settings.processes, self._settings.threads
        logger.info("durable.supervisor_started processes=%d threads=%d", count, threads)
        count *= 1 + RETIRING_MAX
        with ThreadPoolExecutor(count + 1, "cache.supervisor") as pool:
            pool.submit(self._connect)
            slots: list[Future[bool]] = [pool.submit(self._keep_one) for _ in range(count)]
            while not self._signals and not wait(slots, TICK).done:
                pass
            logger.info("durable.supervisor_stopping: tasks may finish; a second signal ends them")
            self._stopping.set()
            self._permits.release(count)
            while self._signals < 2 and wait(slots, TICK).not_done:
                pass
            if wait(slots, HALT_WAIT).not_done:
                self._jobs.close()  # It ends their calls.
        if not all(slot.result() for slot in slots):
            return 1
        return 130 if self._signals > 1 else 0

    def _connect(self) -> None:
        """Open the database after a child has. On a cluster, only a worker starts the member of its host."""
        while not self._stopping.wait(TICK):
            if self._has_started:
                with suppress(CacheError):  # The first call tries again.
                    self._jobs.start()
                return

    def _count_signal(self, *_: object) -> None:
        self._signals += 1

    def _keep_one(self) -> bool:
        """Keep one child alive whenever there is a permit; return False if none can start."""
        crashes = failed_starts = 0
        self._permits.acquire()
        while not self._stopping.wait(CRASH_LOOP.pause(crashes - 1) if crashes > 1 else 0):
            began_at, child, has_retired = time.monotonic(), WorkerProcess(self._settings), False
            try:
                if (cause := self._watch(child, until_retiring=True)) is None:
                    logger.warning(
                        "durable.process_retiring pid=%d: a task cannot be stopped", child.pid
                    )
                    self._permits.release()
                    has_retired, cause = True, self._watch(child, until_retiring=False)
            finally:
                code = child.kill()
            assert cause is not None
            is_crash = cause is Cause.FREEZE or (cause is Cause.EXIT and code != 0)
            if child.worker is not None:
                if is_crash:
                    why = (
                        "it was frozen for session_ttl"
                        if cause is Cause.FREEZE
                        else _describe(code)
                    )
                    logger.error("durable.process_died pid=%d: %s", child.pid, why)
                self._settle(child, child.worker, cause, is_crash=is_crash)
            elif not self._stopping.is_set():
                failed_starts, is_crash = failed_starts + 1, True
                why = self._memory_text() if cause is Cause.MEMORY else _describe(code)
                logger.error("durable.process_not_started pid=%d: %s", child.pid, why)
                if failed_starts >= FAILED_STARTS_MAX and not self._has_started:
                    return False
            crashes = is_crash * (1 if time.monotonic() - began_at > STEADY else crashes + 1)
            if has_retired:
                self._permits.acquire()
        return True

    def _watch(self, child: WorkerProcess, *, until_retiring: bool) -> Cause | None:
        """Return when a child has ended, or must be killed. None means that it retires."""
        config, limit = self._app.config, self._settings.memory_bytes_max
        patience, looked_at = config.leave_timeout + config.cleanup_timeout + HALT_WAIT, 0.0
        while not (until_retiring and child.is_retiring):
            if child.worker is not None:
                self._has_started = True
            now = time.monotonic()  # Before the reading, so that a pause here kills nobody.
            child.read(TICK)
            if now - looked_at < TICK / 10:
                continue
            looked_at = now
            if child.has_exited:
                return Cause.EXIT
            is_overdue = any(one.kill_at <= now for one in child.armed.values())
            if child.is_drained or (is_overdue and child.silence > BLOCKED):
                return Cause.TIMEOUT
            if limit is not None and resident_bytes(child.pid) > limit:
                return Cause.MEMORY
            if self._signals > 1 or now > child.leaving_since + patience:
                return Cause.SHUTDOWN
            if child.silence > config.session_ttl and child.leaving_since > now:
                return Cause.FREEZE
            if self._stopping.is_set() and child.stop() and child.worker is not None:
                with suppress(CacheError):  # It may be too busy to say so before a SIGKILL.
                    self._call(DrainWorker(child.worker))
        return None

    # -- the runs of a child that has ended ------------------------------------------------------

    def _settle(self, child: WorkerProcess, worker: str, cause: Cause, *, is_crash: bool) -> None:
        try:
            if cause is Cause.TIMEOUT:
                found = self._after_timeout(child, worker)
            elif cause is Cause.MEMORY:
                found = self._after_growth(child, worker)
            else:
                limit = self._app.config.crashes_max if is_crash else None
                found = self._call(RemoveWorker(worker, limit, has_culprit=True))
        except CacheError as error:
            logger.warning("durable.runs_not_freed worker=%s: %s", worker, error)
            return
        for run_id in found.repeated:
            logger.warning("durable.run_interrupted run=%s: its process has ended", run_id)
        for run_id in found.failed:
            logger.error("durable.run_failed run=%s: it has ended with its process", run_id)

    def _after_timeout(self, child: WorkerProcess, worker: str) -> Interrupted:
        now, culprits = time.monotonic(), []
        for one in child.armed.values():
            if one.kill_at <= now:
                logger.error("durable.process_killed pid=%d: %s", child.pid, one.text)
                culprits.append((one.culprit, Failure.of(TimeoutError(one.text))))
        return self._call(RemoveKilled(worker, culprits))

    def _after_growth(self, child: WorkerProcess, worker: str) -> Interrupted:
        """Blame the only run that executed, or else the only suspect. Otherwise all become suspects."""
        text, runs = self._memory_text(), self._call(Executing(worker))
        names = ", ".join(sorted({run.task for run in runs})) or "no task"
        logger.error("durable.process_killed pid=%d: %s, while it ran %s", child.pid, text, names)
        if len(runs) > 1:
            runs = [run for run in runs if lane_of(run.lane).is_suspect]
        if len(runs) != 1 or (spec := self._app._catalog.tasks.get(runs[0].task)) is None:
            return self._call(RemoveKilled(worker, [], has_suspects=True))
        run, is_cleanup = runs[0], runs[0].details.is_cancelled
        failure = Failure.of(MemoryError(f"{run.task} was ended, because {text}"))
        pause = spec.for_run(run.details.extras).pause_after(run.details.failures + 1, Random())
        pause = None if is_cleanup or not spec.may_retry(failure) else pause
        culprit = Culprit(run.seq, run.token, is_cleanup, pause, spec.code)
        return self._call(RemoveKilled(worker, [(culprit, failure)]))

    def _memory_text(self) -> str:
        limit = (self._settings.memory_bytes_max or 0) / 2**20
        return f"its process grew beyond --memory-max={limit:g}MiB"

    def _call(self, operation: Operation[R]) -> R:
        async def call() -> R:
            return await self._app._session.running().call(operation)

        return self._jobs.call(call)


def _describe(code: int) -> str:
    return f"exit code {code}" if code >= 0 else f"signal {-code} ({signal.strsignal(-code)})"
