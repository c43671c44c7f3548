"""`Worker`: joins the others, claims work, and takes over that of the dead."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from cache.database.client import DatabaseClient
from cache.database.jobs.errors import FencedError
from cache.database.jobs.history import SweepHistory
from cache.database.jobs.limits import EndLate
from cache.database.jobs.members import DrainWorker, Join, ReconcileWorker, RemoveWorker
from cache.database.jobs.poll import Poll, Polled
from cache.database.jobs.queries import ReadNames, ReadRuns
from cache.database.jobs.rows import Offer, Retention
from cache.durable.catalog import Catalog
from cache.durable.names import mismatches
from cache.durable.supervisor.messages import Drained, Retiring
from cache.durable.supervisor.monitor import Monitor
from cache.durable.worker.duties import Singletons, tick_of
from cache.durable.worker.peers import Peers, patience_with
from cache.durable.worker.runner import Runner
from cache.durable.worker.threads import StartThread
from cache.errors import CacheError, MovedError
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.logs import GuardedLogger
from cache.runtime.retries import BACKGROUND
from cache.runtime.system.machine import process_space
from cache.runtime.system.processes import is_running
from cache.values.options import unknown

logger = GuardedLogger(__name__)

JOIN_WAIT: Final = 1.0
"""Seconds for which `start` waits for the database. A cluster may have no quorum yet."""

COURTESY: Final = 0.01
"""Seconds for which a worker leaves runs to the ones that are less busy."""

SWEEP_INTERVAL: Final = 5.0
"""Seconds between two looks at the size of the history, while runs end."""

CLOCK_INTERVAL: Final = 60.0
"""Seconds after which a worker with schedules reads the wall clock again, because that may have been set."""


class Worker:
    """Executes the work of an application in this process, from `start` to `close`."""

    def __init__(
        self, client: DatabaseClient, catalog: Catalog, start: StartThread, monitor: Monitor | None
    ) -> None:
        self._monitor = monitor
        self._client, self._catalog, self._config = client, catalog, client.config
        self._offer = replace(
            catalog.offer(client.config),
            is_supervised=self._monitor is not None,
            process=(process_space(), os.getpid()) if client.database.may_reconnect else None,
        )
        self.runner = Runner(client, catalog, self._offer, start, monitor)
        self._singletons = Singletons(client, catalog, self.runner.threads)
        self._peers = Peers()
        self._others: list[str] = []
        self.workers: dict[str, Offer] = {}
        """All workers, as this one last saw them."""
        self._has_joined, self._has_answer = asyncio.Event(), asyncio.Event()
        self._refusal: MovedError | None = None
        self._is_closing = False
        self._has_left = asyncio.Event()
        """Set when it claims nothing more."""
        self._loops: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Begin to work, or raise `MovedError` if the database says so in time."""
        loops = {"work": self._work, "sweep": self._sweep}
        if self._client.database.pulse_interval is not None:
            loops["pulse"] = self._pulse
        if self._monitor is not None:
            loops["beat"] = self._monitor.beat
        self._loops = [self._client.spawn(BACKGROUND.run(one), name) for name, one in loops.items()]
        with suppress(TimeoutError):
            async with time_limit(JOIN_WAIT):
                await self._has_answer.wait()
        if self._refusal is not None:
            raise self._refusal

    async def close(self) -> None:
        """Let the runs finish within `leave_timeout`, and give the others back."""
        client, runner, config = self._client, self.runner, self._config
        self._is_closing = True
        client.bell.ring()
        try:
            if self._has_joined.is_set():  # A script's last submit gets its start.
                await _within(JOIN_WAIT, self._has_left.wait)
            self._has_left.set()
            client.insist(DrainWorker(client.name))
            self._singletons.stop()
            await _within(config.leave_timeout, self._until_idle)
        finally:
            for loop in self._loops:
                loop.cancel()
            runner.halt_all()
            self._singletons.stop()
        if tasks := runner.tasks | self._singletons.tasks:
            _, left = await asyncio.wait(tasks, timeout=config.cleanup_timeout)
            for name in sorted({tasks[task] for task in left}):
                logger.error(
                    "durable.task_abandoned task=%s: it has swallowed its cancellation", name
                )
        if self._has_joined.is_set():
            with suppress(CacheError):
                await _within(
                    config.operation_timeout, lambda: client.insist(RemoveWorker(client.name))
                )

    async def _until_idle(self) -> None:
        bell = self._client.bell
        while self.runner.active:
            await bell.wait(bell.count)

    # -- claims ----------------------------------------------------------------------------------

    async def _work(self) -> None:
        """Work under one name. If the others take that for dead, begin again under the next."""
        await self._client.listen()
        while not self._is_closing:
            try:
                await self._join()
                await self._claim_all()
            except MovedError as error:
                self._refusal = error
                self._has_answer.set()
                raise
            except FencedError as error:
                logger.warning("durable.worker_replaced worker=%s: %s", self._client.name, error)
                self._has_joined.clear()
                self._lose_all()
                self._client.name = self._client.new_name()

    def _lose_all(self) -> None:
        self.runner.halt_all()
        self._singletons.stop()

    async def _join(self) -> None:
        client = self._client
        if self._has_joined.is_set():
            return await self._reconcile()
        if self._monitor is not None:
            self._monitor.announce(client.name)
        await client.database.enter(client.name)
        catalog = self._catalog
        await client.insist(
            Join(client.name, self._offer, catalog.schedule_records(), catalog.declarations())
        )
        self.workers = (await client.insist(ReadRuns([]))).workers
        self._others = [name for name in self.workers if name != client.name]
        await self._check_others()
        for event, text in mismatches(self._catalog, await client.insist(ReadNames())):
            logger.warning("durable.%s: %s", event, text)
        for queue in sorted(set(self._offer.queues) - catalog.queues()):
            logger.warning("durable.unknown_queue: %s", unknown("queue", queue, catalog.queues()))
        self._has_joined.set()
        self._has_answer.set()
        return None

    async def _reconcile(self) -> None:
        held, singletons = frozenset(self.runner.executions), list(self._singletons.running)
        await self._client.insist(ReconcileWorker(self._client.name, held, singletons))

    async def _claim_all(self) -> None:
        client, greedy_at = self._client, math.inf
        while True:
            count, doubts, now = client.bell.count, client.doubts, client.clock.monotonic()
            is_last, is_drained = self._is_closing, self.runner.is_drained
            room = None if self._has_left.is_set() or self._retires() else self.runner.room()
            found = await client.insist(
                Poll(client.name, room, self._peers.silent(), now >= greedy_at)
            )
            # Earlier news may be lost, and mail must not pass it. `ReconcileWorker` has all sent again.
            if client.doubts != doubts:
                found.news = []
            await self._take(found)
            if is_drained and self.runner.is_drained and self._monitor is not None:
                self._monitor.send(Drained())  # The outcomes of its runs came before that look.
            if is_last:
                self._has_left.set()
            if client.doubts != doubts:
                await self._reconcile()
            now = client.clock.monotonic()
            greedy_at = min(greedy_at, now + COURTESY) if found.has_left_some else math.inf
            if found.runs and not found.has_backlog and client.database.rest:
                await asyncio.sleep(min(COURTESY, client.database.rest * len(found.runs)))
            if not (found.runs or found.schedules or found.has_late or client.doubts != doubts):
                pause = min(found.pause, CLOCK_INTERVAL) if self._catalog.schedules else found.pause
                await client.bell.wait(
                    count, max(0.001, min(pause, greedy_at - now, client.poll_interval))
                )

    def _retires(self) -> bool:
        """Return whether this process waits to be replaced, and announce that once."""
        client = self._client
        if self.runner.is_retiring and not self._offer.is_leaving and self._monitor is not None:
            self._offer = replace(self._offer, is_leaving=True)
            self._monitor.send(Retiring())
            client.insist(DrainWorker(client.name))
            self._singletons.stop()
        return self.runner.is_retiring

    async def _take(self, found: Polled) -> None:
        self._others = [name for name in found.workers if name != self._client.name]
        self.runner.note_suspect(is_due=found.has_suspect)
        for news in found.news:
            self.runner.deliver(news)
        for run, arguments in found.runs:
            self.runner.start(run, arguments)
        for name, token in found.singletons.items():
            self._singletons.start(name, token)
        for record in found.schedules:
            self._client.insist(await tick_of(record, self._catalog.tasks[record.task], found.now))
        for run_id in await self._client.insist(EndLate()) if found.has_late else ():
            logger.error(
                "durable.run_failed run=%s: its deadline has passed, or it is in doubt",
                run_id,
            )
        if found.workers != list(self.workers):
            self.workers = (await self._client.insist(ReadRuns([]))).workers

    # -- the others ------------------------------------------------------------------------------

    async def _pulse(self) -> None:
        client, config = self._client, self._config
        heard_at = client.clock.monotonic()
        while True:
            await asyncio.sleep(min(client.database.pulse_interval or 0.0, config.session_ttl / 4))
            began_at = client.clock.monotonic()
            # It must notice a cut before the others take it for hung, even without a response.
            left = heard_at + config.session_ttl - began_at
            try:
                async with time_limit(
                    min(config.operation_timeout, left if left > 0 else math.inf)
                ):
                    await self._check_others()
                heard_at = began_at
            except (CacheError, TimeoutError) as error:
                if client.clock.monotonic() - heard_at >= config.session_ttl and self._is_busy:
                    logger.warning(
                        "durable.worker_cut_off: its runs continue elsewhere (%s)", error
                    )
                    self._lose_all()
                    client.insist(RemoveWorker(client.name))

    @property
    def _is_busy(self) -> bool:
        return bool(self.runner.executions or self._singletons.running)

    async def _check_others(self) -> None:
        client, others = self._client, self._others
        pulses = await client.database.pulses(others)
        patience = {
            name: patience_with(offer, has_ended=_has_ended(offer, self._offer))
            for name, offer in self.workers.items()
            if name in others and name not in pulses
        }
        dead = self._peers.observe(others, pulses, client.clock.monotonic(), patience)
        hung = sorted(self._peers.silent(self._config.session_ttl) - set(dead))
        for name in (*dead, *hung):
            found = await client.call(RemoveWorker(name, self._config.crashes_max, name in hung))
            self._others = [one for one in self._others if one != name]
            cause = "died" if name in dead else "was silent for session_ttl"
            for run_id in found.repeated:
                logger.warning("durable.run_interrupted run=%s: its worker %s", run_id, cause)
            for run_id in found.failed:
                logger.error(
                    "durable.run_failed run=%s: its workers died too often (crashes_max)", run_id
                )

    async def _sweep(self) -> None:
        client, config = self._client, self._config
        keep = {
            Retention.FINISHED: config.keep_finished,
            Retention.KEYED: config.keep_keyed,
            Retention.FAILED: config.keep_failed,
        }
        while True:
            ended_count = self.runner.ended_count
            pause = await client.insist(SweepHistory(keep, config.history_bytes_max))
            due = client.clock.monotonic() + pause
            await asyncio.sleep(pause and SWEEP_INTERVAL)
            while (
                self.runner.ended_count == ended_count
                and (left := due - client.clock.monotonic()) > 0
            ):
                await client.bell.wait(client.bell.count, left)


def _has_ended(other: Offer, own: Offer) -> bool:
    """Return whether a worker without a pulse is known to have ended."""
    if other.process is None:
        return True
    space, pid = other.process
    return (
        bool(space) and own.process is not None and own.process[0] == space and not is_running(pid)
    )


async def _within(seconds: float, work: Callable[[], Awaitable[object]]) -> None:
    with suppress(TimeoutError):
        async with time_limit(seconds):
            await work()
