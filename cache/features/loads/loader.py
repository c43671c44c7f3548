"""`Loader`: one caller's way to a missing value, by a load of its own or of another caller.

Every caller asks the store first, so none joins a load whose key was written in the meantime. Callers in the
loading process then take the result from its `Flight`, because it may be an object that cannot be encoded.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from cache.errors import CacheError, ClosedError, LoaderError, StoreError
from cache.features.backend import Backend, run_each
from cache.features.drivers import is_blocking
from cache.features.loads.cached_factory import RequestLimit, unlimited
from cache.features.loads.operations import BeginLoad, EndLoad, Found, Granted, Outcome, Running
from cache.features.loads.waits import Waits
from cache.runtime.asyncio_cleanup import FutureWaiters
from cache.runtime.logs import GuardedLogger
from cache.runtime.threads import running_loop, singleton
from cache.store.addresses import At
from cache.store.operation import Operation, R
from cache.values.remote_errors import pack_error, unpack_error
from cache.values.sharing import private_error
from cache.values.unusable import LoadResult

logger = GuardedLogger(__name__)

CHECK_INTERVAL: Final = 0.1
"""Seconds between two checks whether the loading process is still alive."""


class Made(NamedTuple):
    """A loaded value, and how it is stored. `result` is None for a row that the database lacks."""

    result: LoadResult | None
    ttl: float | None = None
    tags: tuple[str, ...] = ()


Make = Callable[[bool], Awaitable[Made]]
"""Makes a value. It is told whether the caller is blocking."""


class Source(Protocol):
    """The database behind a map."""

    @property
    def reads(self) -> bool:
        """Whether a miss loads the key."""
        ...

    async def edit_one(self, operation: Operation[R]) -> R:
        """Run an edit."""
        ...

    async def edit(self, edits: Sequence[Operation[Any]]) -> list[Any]:  # Any: results or errors
        """Run edits of distinct keys, and return the result or the error of each."""
        ...

    async def load(self, at: At, *, awaits_deletes: bool = False) -> Made:
        """Return a key's row. With `awaits_deletes`, the database first gets a delete that is queued."""
        ...

    async def load_many(self, places: Sequence[At]) -> dict[At, Made]:
        """Return the rows of keys."""
        ...


class Flight:
    """A load that this process runs."""

    def __init__(self, key: object, place: tuple[Backend, At]) -> None:
        self.attempt = place[0].random.getrandbits(63) | 1
        self.place = place
        self.waits = Waits(key, self.attempt)  # type: ignore[arg-type]  # Only errors show it.
        self.task: asyncio.Task[None] | None = None
        self.waiters: FutureWaiters[None]
        self.waiter_count = 0
        self.has_guests = False
        """Whether a thread, or a task of another loop, has joined."""
        self.has_ended = False
        self.result: LoadResult | None = None
        self.error: Exception | None = None
        self.is_shared = True
        """Whether callers that have joined may take the outcome. Otherwise they try again."""

    def start(self) -> None:
        """Let others join until `land`."""
        _flights()[self.attempt] = self

    def land(self, *_: object) -> None:
        """Let nobody else join, and give up a lease that is left."""
        _flights().pop(self.attempt, None)
        if not self.has_ended:
            self.has_ended, self.is_shared = True, False
            self.place[0].send(EndLoad(self.place[1], 0, self.attempt))


class Loader:
    """Gets the value of one key.

    Args:
        backend: runs the operations.
        at: the key's address.
        key: the key, for errors.
        limit: bounds each request, but no wait for a load.
    """

    def __init__(
        self, backend: Backend, at: At, key: object = None, limit: RequestLimit = unlimited
    ) -> None:
        self._limit = limit
        self._backend = backend
        self._at = at
        self._key = at[1][1:] if key is None else key

    async def row(self, database: Source, ttl: float | None) -> bytes | None:
        """Return the key's encoded row in the map's database. It gets `ttl` unless it has its own."""

        async def make(_blocks: bool) -> Made:
            made = await database.load(self._at)
            return made._replace(ttl=made.ttl or ttl)

        result = await self.load(make, BeginLoad, wants_row=True)
        return result if result is None or isinstance(result, bytes) else result.raw

    @staticmethod
    async def rows(
        backend: Backend, places: Sequence[At], database: Source, ttl: float | None
    ) -> dict[At, bytes | None]:
        """Return the encoded rows of many keys. One query loads those that nobody else is loading."""
        found: dict[At, bytes | None] = {}
        flights = {at: Flight(at[1][1:], (backend, at)) for at in places}
        try:
            for flight in flights.values():
                flight.start()
            turns = await run_each(backend, [BeginLoad(at, flights[at].attempt) for at in flights])
            ends: list[EndLoad] = []
            rights = {}
            for at, turn in zip(flights, turns, strict=True):
                if isinstance(turn, Granted):
                    rights[at] = turn.right
                else:
                    flights[at].has_ended = True
            for at, made in (await database.load_many(list(rights))).items():
                found[at] = raw = made.result.raw if made.result else None
                attempt, seconds = flights[at].attempt, made.ttl or ttl
                ends.append(EndLoad(at, rights[at], attempt, raw, seconds, made.tags, stores=True))
            await run_each(backend, ends)
            for flight in flights.values():  # Those who have joined find the value in the cache.
                flight.has_ended, flight.is_shared = True, False
        finally:
            for flight in flights.values():
                flight.land()
        for at in places:
            if at not in found:
                found[at] = await Loader(backend, at).row(database, ttl)
        return found

    async def load(
        self,
        make: Make,
        begin: type[BeginLoad],
        *,
        tags: tuple[str, ...] = (),
        min_ttl: float = 0.0,
        unreadable: bytes | None = None,
        wants_row: bool = False,
    ) -> LoadResult | bytes | None:
        """Return the result of a load in this process, or an encoded value. None is for an absent row."""
        backend, blocks = self._backend, await is_blocking()
        awaited = replaced = 0
        is_too_old = min_ttl == math.inf  # A refresh needs a load that begins after it.
        while True:
            own, marks = Flight(self._key, (backend, self._at)), backend.marks(self._at)
            try:
                own.start()
                asking = begin(self._at, own.attempt, tags, min_ttl, unreadable, awaited, replaced)
                turn = await self._limit(backend.run(asking))
                if isinstance(turn, Granted):
                    await self._lead(own, turn.right, make, blocks=blocks)
                    return _outcome_of(own, is_own=True)
                own.has_ended = True
            finally:
                if own.task is None:
                    own.land()
            match turn:
                case Found(value) | Outcome(bytes(value), None):
                    return value
                case Outcome(_, error):
                    failure = unpack_error(error or b"", LoaderError, "the factory")
                    if not wants_row or isinstance(failure, StoreError):
                        raise failure
                    awaited = 0
                case Running(attempt, is_here, lease_left):
                    flight = _flights().get(attempt) if is_here else None
                    if is_here and (
                        flight is None or _is_stranded(flight) or (blocks and _runs_here(flight))
                    ):
                        # It was interrupted, or its loop does not run meanwhile.
                        replaced = attempt
                        continue
                    if flight is None:
                        _check_outer_loads(own)
                        awaited = 0 if min_ttl == math.inf else attempt
                        await backend.wait(marks, CHECK_INTERVAL)
                        continue
                    await self._join(flight, lease_left, blocks=blocks)
                    if flight.has_ended and flight.is_shared and not is_too_old:
                        if _suits(flight, wants_row=wants_row):
                            return _outcome_of(flight, is_own=False)
                    is_too_old = is_too_old and not flight.has_ended

    async def _lead(self, flight: Flight, right: int, make: Make, *, blocks: bool) -> None:
        """Run the load: in this thread, or in a task that goes on while any caller waits for it."""
        if blocks:
            with flight.waits.awaited():
                await self._make_and_end(flight, right, make, blocks=True)
            return
        flight.task = self._backend.tasks.spawn(
            self._make_and_end(flight, right, make, blocks=False), "cache.load"
        )
        flight.task.add_done_callback(flight.land)
        flight.waiters = FutureWaiters(flight.task)
        try:
            await self._join(flight, None, blocks=False)
        finally:
            if not flight.task.done():  # The factory may use a session that this caller closes now.
                flight.waits.abandon()
        if flight.task.cancelled():
            self._backend.marks(self._at)  # It raises if the cache was closed.
            raise CacheError("the load was cancelled from inside; nothing stored")
        flight.task.result()

    async def _make_and_end(self, flight: Flight, right: int, make: Make, *, blocks: bool) -> None:
        end = EndLoad(self._at, right, flight.attempt)
        try:
            with flight.waits.running():
                made = await make(blocks)
        except Exception as error:  # noqa: BLE001  # The callers get it.
            flight.error, flight.is_shared = error, not flight.waits.is_abandoned
            if flight.is_shared:
                end = EndLoad(self._at, right, flight.attempt, error=pack_error(error))
        else:
            if (result := made.result) is not None:
                flight.result, stores = result, not result.is_unstored
                end = EndLoad(
                    self._at, right, flight.attempt, result.raw, made.ttl, made.tags, stores
                )
        try:
            flight.is_shared &= await self._limit(self._backend.run(end), is_write=True)
        except CacheError as error:
            if flight.result is not None:
                flight.result.fault = flight.result.fault or error
                if not isinstance(error, ClosedError):
                    logger.warning("cache.loaded_not_stored cache=%s error=%s", self._at[0], error)
            self._backend.send(EndLoad(self._at, right, flight.attempt))
        flight.has_ended = True

    async def _join(self, flight: Flight, seconds: float | None, *, blocks: bool) -> None:
        """Wait for a load of this process. The last caller to leave cancels its task."""
        with flight.waits.awaited():
            if blocks or flight.task is None or not _runs_here(flight):
                backend = self._backend
                deadline = backend.monotonic() + (seconds or 0.0)
                flight.has_guests = True
                while (marks := backend.marks(self._at)) and not flight.has_ended:
                    if backend.monotonic() > deadline or _is_stranded(flight):
                        return
                    await backend.wait(marks, CHECK_INTERVAL / 10)
                return
            flight.waiter_count += 1
            try:
                await flight.waiters.wait(seconds)
            finally:
                flight.waiter_count -= 1
                if not flight.waiter_count and not flight.task.done():
                    self._backend.send(EndLoad(self._at, 0, flight.attempt))
                    if not flight.task.get_loop().is_closed():
                        flight.task.cancel()


def _check_outer_loads(flight: Flight) -> None:
    """Raise `CacheError` inside a load of the same key, which another process has taken over.

    The processes of a cycle would otherwise take over from each other for ever.
    """
    for outer in map(_flights().get, flight.waits.path[:-1]):
        if outer is not None and outer.place == flight.place:
            raise flight.waits.cycle()


def _runs_here(flight: Flight) -> bool:
    return flight.task is not None and flight.task.get_loop() is running_loop()


def _is_stranded(flight: Flight) -> bool:
    return flight.task is not None and not flight.task.get_loop().is_running()


def _suits(flight: Flight, *, wants_row: bool) -> bool:
    """Return whether a caller can use another's outcome. A read has no factory, and `get_or_set` has one."""
    if flight.error is not None:
        return not wants_row or isinstance(flight.error, StoreError)
    return flight.result is not None or wants_row


def _outcome_of(flight: Flight, *, is_own: bool) -> LoadResult | None:
    if flight.error is not None:
        # Web frameworks change the errors that they handle.
        raise (
            flight.error
            if is_own and not (flight.waiter_count or flight.has_guests)
            else private_error(flight.error)
        )
    return flight.result


@singleton
def _flights() -> dict[object, Flight]:
    # The process has one registry, so that a load that needs its own key is found through any handle.
    return {}
