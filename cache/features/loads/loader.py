"""`Load`: one caller's way to a missing value, by a load of its own or of another caller.

It serves `get_or_set`, cached functions and read-through, on every backend. Every caller asks the backend
first, so none joins a load whose key was written in the meantime. Callers in the loading process then take
the outcome from its `Flight`, because that may be an object that cannot be encoded.
"""

from __future__ import annotations

import math
import sys

from cache.errors import CacheError, ClosedError, CodecError
from cache.features.entries.operations import DropEntry
from cache.features.handle import Codec, Handle
from cache.features.loads import uncommitted
from cache.features.loads.flights import FLIGHTS, Flight
from cache.features.loads.operations import (
    BeginLoad,
    BeginOwnLoad,
    EndLoad,
    LoadGranted,
    StoreReserved,
)
from cache.features.loads.results import Result, Source
from cache.features.loads.waiters import LoadWaiter
from cache.features.loads.waits import CURRENT
from cache.features.requests import Requests
from cache.runtime.logs import GuardedLogger
from cache.runtime.transactions import Transactions, transactions_of_caller
from cache.store.addresses import At
from cache.values.keys import Key, check_tags
from cache.values.remote_errors import pack_error
from cache.values.sharing import private_error

logger = GuardedLogger(__name__)


class Load:
    """Gets the value of one key. A subclass says how it is made.

    Args:
        handle: the map.
        key: the map's key.
        codec: encodes the value. What it cannot decode counts as absent.
        ttl: the time to live, unless the value has its own.
        requests: the way to the backend.
        blocks: whether `drive` runs the caller.
    """

    tags: tuple[str, ...] = ()
    """The tags of the value, as far as they are known before it is made."""
    waits_for_commit = True
    """Whether a value that is made inside a transaction is stored only at the commit."""
    transactions: Transactions | None = None
    """The transactions in which `result` has found its caller."""
    grace = 0.0
    """The last seconds of the time to live, in which the value is no longer fresh."""
    wants_row = False
    """Whether the caller has no factory, so that only the map's database can give it a value."""
    database: Source | None = None
    _end = EndLoad

    def __init__(
        self,
        handle: Handle,
        key: Key,
        codec: Codec,
        ttl: float | None,
        requests: Requests,
        blocks: bool,
    ) -> None:
        self.handle, self.key, self.codec = handle, key, codec
        self.ttl, self.requests, self.blocks = ttl, requests, blocks
        self.backend = handle.backend

    async def make(self) -> Result:
        """Make the value."""
        raise NotImplementedError

    def result_of(
        self, value: object, ttl: float | None, tags: tuple[str, ...], stores: bool
    ) -> Result:
        """Return a new value as later reads return it, or unchanged if it cannot be stored."""
        try:
            raw = self.handle.encode(self.key, value, self.codec)
            return Result(self.codec.decode(raw), raw, ttl, tags, stores)
        except CodecError as error:
            fault = error.with_traceback(None)  # This frame would keep itself alive.
        except RecursionError:
            fault = CodecError(f"key {self.key!r:.200}: the value is too deep to copy; flatten it")
        self.handle.unusable.count_unstorable(fault)
        return Result(value, None, ttl, tags, False, fault)

    def locate(self) -> At:
        """Return the key's address."""
        return self.handle.at(self.key)

    async def result(self, min_ttl: float = 0.0, unreadable: bytes | None = None) -> Result:
        """Return a value that has `min_ttl` seconds left, or that is new. It is this caller's own object.

        With `math.inf`, it comes from a load that begins after this call.

        Raises:
            CacheError: the backend has failed, or with `math.inf` the value was not stored.
            Exception: the error of the load.
        """
        backend, at = self.backend, self.locate()
        if self.handle.may_have_database and backend is self.handle.backend:
            self.database = await self.requests.ask(self.handle.find_database())
        if "django.db" in sys.modules and self.waits_for_commit:
            self.transactions = await transactions_of_caller(blocks=self.blocks)
            if self.transactions:
                return await uncommitted.result(self, at, self.transactions, min_ttl)
        kind = BeginOwnLoad if self.database is None else BeginLoad
        waiter = None
        try:
            while True:
                own = Flight(
                    backend, at, self.key, self.requests, self.codec.fingerprint, self.blocks
                )
                begin = kind(at, own.attempt, self.tags, min_ttl, unreadable)
                try:
                    FLIGHTS[own.attempt] = own
                    turn = await self.requests.ask(
                        backend.run(begin if waiter is None else waiter.before(begin))
                    )
                    if isinstance(turn, LoadGranted):
                        if waiter is not None:
                            waiter.stop_watching()
                        run = self._run if self.blocks else self._run_in_task
                        if min_ttl == math.inf and turn.right != own.attempt:
                            run = self._run_after_older
                        await run(own, turn.right)
                        result = _own_outcome(own)
                        break
                    own.may_have_lease = False
                finally:
                    if own.task is None and not own.has_landed:
                        own.land()
                waiter = waiter or self._waiter(min_ttl, unreadable)
                if (taken := await waiter.take(turn, own)) is not None:
                    result = taken
                    break
        finally:
            if waiter is not None:
                waiter.stop_watching()
        if result.fault is not None and min_ttl == math.inf:
            raise result.fault
        return result

    def _waiter(self, min_ttl: float, unreadable: bytes | None) -> LoadWaiter:
        return LoadWaiter(
            backend=self.backend,
            requests=self.requests,
            read=self.read,
            unusable=self.handle.unusable,
            fingerprint=self.codec.fingerprint,
            blocks=self.blocks,
            wants_row=self.wants_row,
            is_refresh=min_ttl == math.inf,
            pause=self.handle.first_pause,
            unreadable=unreadable,
        )

    async def _run_after_older(self, flight: Flight, right: int) -> None:
        """Run a refresh that shares its right with an older load. If that stores first, remove its value."""
        self._end = StoreReserved
        await (self._run if self.blocks else self._run_in_task)(flight, right)
        if isinstance(flight.outcome, Result) and not flight.is_shared:
            forget = DropEntry(flight.at, keeps_load=True)
            await self.requests.ask(self.backend.run(forget), is_write=True)

    async def _run_in_task(self, flight: Flight, right: int) -> None:
        """Run the load in a task, which goes on while any caller waits for it."""
        task = flight.start(self._run(flight, right))
        try:
            await flight.join(None, blocks=False)
        finally:
            if flight.outcome is None:  # The factory may use a session that this caller closes now.
                flight.waits.abandon()
        if task.cancelled():
            self.backend.marks()  # It raises if the cache was closed.
            raise CacheError("the load was cancelled from inside; nothing stored")
        if task.done():
            task.result()

    async def _run(self, flight: Flight, right: int) -> None:
        """Make the value under a lease, and end that."""
        at, attempt, waits, is_shared = flight.at, flight.attempt, flight.waits, True
        # An async caller's wait for its task is recorded by `join`.
        nested = waits.awaited() if self.blocks and waits.outer else None
        token = CURRENT.set(waits)
        try:
            result = await (self.make() if self.database is None else self.row_or_made(at))
        except Exception as error:  # noqa: BLE001  # The callers get it.
            flight.outcome, is_shared = error, not waits.is_abandoned
            packed = flight.fingerprint + pack_error(error) if is_shared else None
            end = EndLoad(at, right, attempt, error=packed)
        else:
            flight.outcome = result
            end = self._end(at, right, attempt, result.raw, result.ttl, result.tags, result.stores)
        finally:
            if self.blocks:  # A task has its own context, and the collector may end it in another.
                CURRENT.reset(token)
            if nested is not None:
                nested.close()
        if flight.has_landed:  # Its callers have left, and the factory ignored the cancellation.
            return
        try:
            is_shared &= await self.requests.ask(self.backend.run(end), is_write=True)
        except CacheError as error:
            self._not_stored(flight, error)
        else:
            flight.may_have_lease = False
            if end.stores and end.value is not None and self.backend is self.handle.backend:
                self.handle.sets += not self.wants_row
        flight.is_shared = is_shared
        flight.land()

    async def row_or_made(self, at: At) -> Result:
        """Return the key's row in the map's database, or else what `make` returns."""
        if self.database is not None and self.database.reads:
            # A factory could still read a row whose delete is queued.
            loading = self.database.load(at, awaits_deletes=not self.wants_row)
            row = await self.requests.wait(loading)
            if row.raw is not None:
                tags = check_tags((*self.tags, *row.tags))
                return Result(self.read(row.raw), row.raw, row.ttl or self.ttl, tags)
        return await self.make()

    def read(self, raw: bytes) -> object:
        """Return the value of an encoding, or raise `CodecError`."""
        return self.codec.decode(raw)

    def _not_stored(self, flight: Flight, error: CacheError) -> None:
        if isinstance(result := flight.outcome, Result):
            result.fault = result.fault or error
            if not isinstance(error, ClosedError):
                logger.warning("cache.loaded_not_stored cache=%s error=%s", flight.at[0], error)


def _own_outcome(flight: Flight) -> Result:
    if isinstance(flight.outcome, Result):
        return flight.outcome
    assert flight.outcome is not None, "the load has ended"
    if flight.has_guests:  # Web frameworks change the errors that they handle.
        raise private_error(flight.outcome)
    try:
        raise flight.outcome
    finally:
        flight.outcome = None  # Its traceback refers to the flight.
