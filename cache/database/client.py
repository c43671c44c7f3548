"""`DatabaseClient`: one process's calls of its database. Calls that wait together share a transaction."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
from collections import deque
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from random import Random
from typing import Any, Final, TypeVar

from cache.database.base import Database
from cache.database.config import AppConfig
from cache.database.jobs.operation import Operation
from cache.database.jobs.queries import ReadEndings
from cache.database.jobs.requests import CancelRun, Once, PurgeRun, RetryRun, SendSignal, receipt_of
from cache.database.jobs.rows import RunEnding
from cache.database.jobs.tables import unknown_run
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    OperationTimeoutError,
    RejectedError,
    StorageError,
    UnavailableError,
)
from cache.runtime.asyncio_cleanup import mark_retrieved
from cache.runtime.deadlocks import note_loop
from cache.runtime.logs import GuardedLogger
from cache.runtime.retries import Backoff
from cache.runtime.scope import Scope

# Any: the results of operations of all kinds.

logger = GuardedLogger(__name__)

R = TypeVar("R")

BATCH_MAX: Final = 250
"""Operations in one transaction, which keeps it short."""

POLL_INTERVAL: Final = 1.0
"""Seconds after which a waiter looks by itself. A process can die between its commit and its bell."""

OUTAGE: Final = Backoff(first=0.005, longest=0.25)


@dataclass(eq=False, slots=True)
class _Queued:
    operation: Operation[Any]
    future: asyncio.Future[Any]
    deadline: float
    doubt: IndeterminateError | None = None
    """The error of an attempt that may have been applied."""


class Wakeup:
    """Wakes the tasks that wait for a change. A ring between two waits is not lost."""

    def __init__(self) -> None:
        self.count = 0
        self._waiters: dict[asyncio.Future[None], None] = {}

    def ring(self) -> None:
        """End all waits."""
        self.count += 1
        for waiter in self._waiters:
            _wake(waiter)

    async def wait(self, count: int, timeout: float = math.inf) -> None:
        """Return when there were more than `count` rings, or after `timeout` seconds."""
        if self.count == count:
            loop = asyncio.get_running_loop()
            self._waiters[waiter := loop.create_future()] = None
            timer = None if timeout == math.inf else loop.call_later(timeout, _wake, waiter)
            try:
                await waiter
            finally:
                del self._waiters[waiter]
                if timer is not None:
                    timer.cancel()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class DatabaseClient:
    """Applies operations in the order of their calls, and repeats them after an outage."""

    def __init__(self, database: Database, config: AppConfig) -> None:
        self.database, self.config, self.clock = database, config, database.clock
        self.loop, self.rng = asyncio.get_running_loop(), Random(database.seed)
        note_loop()
        self.name = self.new_name()
        """That of this process's worker, and of the holder of its turns."""
        self.doubts = 0
        """Number of transactions with an unknown outcome."""
        self.bell = Wakeup()
        """Rings after changes, once `listen` was called."""
        self.poll_interval = math.inf if database.pulse_interval is None else POLL_INTERVAL
        self._pid = os.getpid()
        self._calls, self._duties = deque[_Queued](), deque[_Queued]()
        self._debts: set[asyncio.Future[Any]] = set()
        self._queued = Wakeup()
        self._duties_at = 0.0
        """The instant until which the duties pause, because the disk has rejected them."""
        self._alone = 0
        """Number of requests that go one by one, to find the one that has failed its batch."""
        self._listening = asyncio.Lock()
        self._is_listening = self._has_outage = False
        self._awaited: dict[str, dict[asyncio.Future[RunEnding], None]] = {}
        self._scope = Scope("cache.durable")
        self._pump = self.spawn(self._send_all(), "client")
        self._watcher: asyncio.Task[None] | None = None

    @property
    def is_closed(self) -> bool:
        """Whether it was closed, or its event loop is ending."""
        return self._pump.done() or self._pump.cancelling() > 0

    @property
    def has_stopped(self) -> bool:
        """Whether it is closed, or belongs to a loop that has ended or to the parent of this process."""
        return self.is_closed or self.loop.is_closed() or self._pid != os.getpid()

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a task that `close` cancels. It has none of the caller's context variables."""
        return Context().run(self._scope.spawn, work, name=name)

    def new_name(self) -> str:
        """Return a name that no other worker has had."""
        return f"{self.database.label}-{self.rng.getrandbits(32):08x}"

    def new_id(self) -> str:
        """Return an id for a run or a call. It begins with the time, so that new ones share a page."""
        return f"{int(self.clock.wall() * 1000):011x}{self.rng.getrandbits(52):013x}"

    async def call(self, operation: Operation[R]) -> R:
        """Return the result of an operation within `operation_timeout`, or raise a `CacheError`."""
        timeout = self.config.operation_timeout
        if operation.is_long:
            return result_of((await self.database.apply([operation], timeout))[0], operation)
        return await self._enqueue(self._calls, operation, self.clock.monotonic() + timeout)

    async def call_once(self, change: SendSignal | CancelRun | RetryRun | PurgeRun) -> bool:
        """Act like `call` for a change of a run, which a repetition after an outage must not apply twice."""
        receipt = receipt_of(change.id, self.new_id())
        return await self.call(Once(receipt, self.config.keep_receipts, change))

    def insist(self, operation: Operation[R]) -> asyncio.Future[R]:
        """Apply an operation however long an outage lasts, and even if the returned future is cancelled."""
        future = self._enqueue(self._duties, operation, math.inf)
        future.add_done_callback(mark_retrieved)
        return future

    def owe(self, operation: Operation[Any]) -> None:
        """Act like `insist`, and let `settle_debts` wait for it."""
        self._debts.add(future := self.insist(operation))
        future.add_done_callback(self._debts.discard)

    async def settle_debts(self) -> None:
        """Wait for the operations of `owe`, for up to `operation_timeout`."""
        if self._debts:
            await asyncio.wait(self._debts, timeout=self.config.operation_timeout)

    def _enqueue(
        self, queue: deque[_Queued], operation: Operation[R], deadline: float
    ) -> asyncio.Future[R]:
        future: asyncio.Future[R] = self.loop.create_future()
        if self.is_closed:
            future.set_exception(ClosedError("the app was closed"))
        else:
            queue.append(_Queued(operation, future, deadline))
            self._queued.ring()
        return future

    async def listen(self) -> None:
        """Let `bell` ring after the changes of all processes."""
        async with self._listening:
            if not self._is_listening:
                await self.database.listen(self.bell.ring)
                self._is_listening = True

    async def close(self) -> None:
        """End all calls, and disconnect."""
        try:
            await self._scope.close()
        finally:
            self.bell.ring()
            await self.database.close()

    # -- transactions ----------------------------------------------------------------------------

    async def _send_all(self) -> None:
        failures, batch = 0, list[_Queued]()
        try:
            while True:
                while not self._calls and not (self._duties and self._duties_pause() <= 0):
                    pause = self._duties_pause() if self._duties else math.inf
                    await self._queued.wait(self._queued.count, pause)
                await asyncio.sleep(0)  # Tasks that wake together share the batch.
                if batch := self._take():
                    failures = 0 if await self._send(batch) else failures + 1
                batch = []
                if failures:
                    await asyncio.sleep(OUTAGE.pause(failures))
        finally:
            for request in batch:
                request.doubt = IndeterminateError("the app was closed during the call")
            for request in (*batch, *self._calls, *self._duties):
                _settle(request, request.doubt or ClosedError("the app was closed"))

    def _duties_pause(self) -> float:
        return self._duties_at and self._duties_at - self.clock.monotonic()

    def _take(self) -> list[_Queued]:
        limit, self._alone = 1 if self._alone else BATCH_MAX, max(0, self._alone - 1)
        duties = 0 if self._duties_pause() > 0 else min(len(self._duties), limit)
        batch = [self._duties.popleft() for _ in range(duties)]
        calls = min(len(self._calls), limit - duties if limit == 1 else limit)
        taken = (self._calls.popleft() for _ in range(calls))
        return batch + [one for one in taken if not one.future.cancelled()]

    async def _send(self, batch: list[_Queued]) -> bool:
        """Make one attempt; return False if the database was out of reach."""
        left = min(one.deadline for one in batch) - self.clock.monotonic()
        timeout = min(max(left, 0.05), self.config.operation_timeout)
        try:
            outcomes = await self.database.apply([one.operation for one in batch], timeout)
        except (RejectedError, IndeterminateError) as error:
            self._after_outage(batch, error)
            return False
        except Exception as error:  # noqa: BLE001  # A caller gets it.
            if len(batch) > 1:
                self._alone = len(batch)
                self._put_back(batch)
            elif batch[0].deadline == math.inf and isinstance(error, StorageError):
                self._note_outage(error)
                self._duties_at = self.clock.monotonic() + 2 * OUTAGE.longest
                self._put_back(batch)
            else:
                _settle(batch[0], error)
            return True
        if self._has_outage and batch[0].deadline == math.inf:
            self._has_outage = False
            logger.info("durable.database_returned")
        for request, outcome in zip(batch, outcomes, strict=True):
            _settle(request, outcome)
        return True

    def _after_outage(self, batch: list[_Queued], error: CacheError) -> None:
        if isinstance(error, IndeterminateError):
            self.doubts += 1
            for request in batch:
                request.doubt = error
        if batch[0].deadline == math.inf:
            self._note_outage(error)
        self._put_back(batch)
        now = self.clock.monotonic()
        while self._calls and self._calls[0].deadline <= now:
            request = self._calls.popleft()
            if request.doubt is not None and request.operation.writes:
                _settle(request, OperationTimeoutError(f"the call may have been applied: {error}"))
            else:
                _settle(request, error)

    def _note_outage(self, error: CacheError) -> None:
        if not self._has_outage:
            self._has_outage = True
            logger.warning("durable.database_unavailable: %s", error)

    def _put_back(self, batch: list[_Queued]) -> None:
        for request in reversed(batch):
            (self._duties if request.deadline == math.inf else self._calls).appendleft(request)

    # -- results ---------------------------------------------------------------------------------

    async def read_patiently(self, query: Operation[R]) -> R:
        """Return the result of a query after any outage. From then on, `bell` rings after changes."""
        while True:
            with suppress(UnavailableError, IndeterminateError):
                await self.listen()
                return await self.call(query)
            await asyncio.sleep(OUTAGE.longest)

    async def ending(self, run_id: str) -> RunEnding:
        """Wait for the end of a run, however long that takes, or raise `UnknownRunError`."""
        future: asyncio.Future[RunEnding] = self.loop.create_future()
        self._awaited.setdefault(run_id, {})[future] = None
        if self._watcher is None:
            self._watcher = self.spawn(self._watch(), "results")
        self.bell.ring()
        try:
            return await future
        finally:
            del self._awaited[run_id][future]
            if not self._awaited[run_id]:
                del self._awaited[run_id]

    async def _watch(self) -> None:
        problem: Exception = ClosedError("the app was closed before the run ended")
        try:
            while self._awaited:
                with suppress(RejectedError, IndeterminateError):
                    await self.listen()
                count, began_at, ids = (
                    self.bell.count,
                    self.clock.monotonic(),
                    iter(list(self._awaited)),
                )
                pages = 0
                while page := list(itertools.islice(ids, 2 * BATCH_MAX)):
                    pages += 1
                    with suppress(RejectedError, IndeterminateError):
                        self._deliver(await self.call(ReadEndings(page)))
                # Many waiters must not take all of the time that their runs need.
                await asyncio.sleep(min(1.0, self.clock.monotonic() - began_at) * (pages > 1))
                if self._awaited:
                    await self.bell.wait(count, self.poll_interval)
        except Exception as error:  # noqa: BLE001  # The waiters get it.
            problem = error
        finally:
            self._watcher = None
            for future in itertools.chain(*self._awaited.values()):
                if not future.done():
                    future.set_exception(problem)

    def _deliver(self, endings: dict[str, RunEnding | None]) -> None:
        for run_id, ending in endings.items():
            for future in self._awaited.get(run_id, ()):
                if ending is not None and not future.done():
                    future.set_result(ending)
                elif not future.done():
                    future.set_exception(unknown_run(run_id))


def result_of(outcome: Any, _: Operation[R]) -> R:
    """Return the result of an operation, or raise its error."""
    if isinstance(outcome, Exception):
        raise outcome
    result: R = outcome
    return result


def _settle(request: _Queued, outcome: object) -> None:
    if request.future.done():
        return
    if isinstance(outcome, Exception):
        request.future.set_exception(outcome)
    else:
        request.future.set_result(outcome)
