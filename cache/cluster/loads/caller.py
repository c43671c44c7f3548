"""The caller's side of `get_or_set`: only one caller in the cluster loads an absent key.

The key's owner responds with the value, grants a lease to load it, or keeps the caller waiting. The holder
renews its lease while it loads, and reports the outcome even if it is cancelled. If the owner does not
respond, the caller loads without a lease, because the data source may still work. A rejection is raised only
before the factory runs. After that, the caller gets the value, unless its `min_ttl` is infinite.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from cache.cached_factory import RequestLimit, is_counted, limit_of, unlimited
from cache.cluster.loads.messages import (
    LOAD_FAILED,
    LOAD_PRESENT,
    LOAD_YOURS,
    BeginLoad,
    EndLoad,
    LoadOutcome,
    LoadTurn,
    RenewLoad,
)
from cache.cluster.loads.owner import WAIT_SECONDS
from cache.cluster.owner.operations import wire_ttl
from cache.cluster.owner.remote_errors import pack_error, unpack_error
from cache.cluster.routing.access import MapAccess
from cache.cluster.routing.router import ATTEMPT_MIN, READ_PATIENCE, Router
from cache.cluster.routing.state import MapState
from cache.cluster.wire.messages import NEVER, Done
from cache.errors import NO_RESPONSE, CacheError, LoaderError
from cache.flights import Factory, Loaded, load_value
from cache.keys import Key, check_tags
from cache.unusable_values import ABSENT, LoadResult
from cache.waits import current_waits

logger = logging.getLogger(__name__)

RENEW_SECONDS: Final = 2.0
"""Seconds between renewals of a lease; see `LEASE_SECONDS`."""

LOAD_PATIENCE: Final = WAIT_SECONDS + READ_PATIENCE
"""Seconds that an owner has to respond, including its long poll while another caller loads."""

LOADS_MAX: Final = 5
"""Maximum number of times that one call runs its factory, if the key's owner changes during each load."""


class Loader:
    """Runs `get_or_set` for one map on one member."""

    def __init__(self, access: MapAccess, state: MapState) -> None:
        self._access = access
        self._flights = state.flights
        self._counts = state.counts
        self._unusable = state.unusable

    async def get_or_set(
        self, key: Key, factory: Factory[Any], ttl: float, tags: tuple[str, ...], min_ttl: float
    ) -> object:
        """Return the value of a key. If it is absent, one caller in the cluster loads it."""
        until, limit = self._patience_ends(), limit_of(factory)
        if min_ttl < math.inf:
            # A row from a store gets `ttl` and `tags` only if it is loaded under this call's lease.
            read = self._access.peek if tags or ttl != NEVER else self._access.read
            try:
                raw = await self._before_lease(limit)(read(key, until))
            except NO_RESPONSE:
                until = self._access.now()
            else:
                if (
                    min_ttl <= 0
                    and (value := self._unusable.read(self._access.decode, raw)) is not ABSENT
                ):
                    self._counts.hits += is_counted(factory)
                    return value
            if self._access.is_loaded:
                until = self._patience_ends()  # The read may have waited for the store.
        patience = until - self._access.now()

        async def load() -> object:
            until = self._access.now() + patience  # This call may have waited for another's load.
            return await self._load(key, factory, ttl, tags, min_ttl, until, limit)

        result: LoadResult = await self._flights.run(key, load, tags=tags)
        while result.min_ttl < min_ttl:  # The shared flight accepted a stored value.
            result = await self._flights.run(key, load, tags=tags)
        return result.take(self._access.decode, min_ttl)

    def _before_lease(self, limit: RequestLimit) -> RequestLimit:
        """Return the limit of the requests before a load. There is none if they wait for the map's store."""
        return unlimited if self._access.is_loaded else limit

    def _patience_ends(self) -> float:
        """Return the deadline for the owner's response. After it, the caller goes on without the owner."""
        return min(self._access.router.deadline(), self._access.now() + LOAD_PATIENCE)

    async def _load(
        self,
        key: Key,
        factory: Factory[Any],
        seconds: float,
        tags: tuple[str, ...],
        min_ttl: float,
        until: float,
        limit: RequestLimit,
    ) -> LoadResult:
        """Load a key, and reload it if the partition's ownership changed during the load.

        Only the owner that granted a lease knows whether the key was written or invalidated during the load.
        The next owner therefore does not store the result, and without a reload an old value would stay.
        """
        access = self._access
        result: LoadResult | None = None
        needed_ttl = max(0.0, min_ttl)
        reason: CacheError | str = "the key's owner changed during the load"
        for _ in range(LOADS_MAX):
            load = self._attempt(key, tags)
            try:
                turn = await load.turn(needed_ttl, seconds, until, self._before_lease(limit))
            except asyncio.CancelledError:
                load.give_up()  # The owner may hold the lease for this attempt while it queries a store.
                raise
            except CacheError as error:
                if result is None and not isinstance(error, NO_RESPONSE):
                    raise
                load.give_up()  # The request may still get the lease.
                reason = error
                break
            if turn.turn == LOAD_PRESENT:
                if (value := self._unusable.read(access.decode, turn.value)) is not ABSENT:
                    self._counts.hits += is_counted(factory)
                    return LoadResult(value, turn.value, min_ttl=needed_ttl)
                needed_ttl, until = math.inf, self._patience_ends()
                reason = "other callers load values that are unreadable here"
                continue
            self._counts.misses += is_counted(factory)
            loaded = await load.run(factory, lambda: self._flights.outdate(key))
            try:
                all_tags = check_tags((*tags, *loaded.tags))
                ttl = wire_ttl(loaded.ttl, seconds)
                result = self._unusable.loaded(access, loaded.value, all_tags, key=key)
            except ValueError:
                load.give_up()
                raise
            if result.raw is None:
                load.give_up()
                return result
            try:
                until = self._patience_ends()
                if await limit(load.keep(result.raw, ttl, store=loaded.store, until=until)):
                    self._counts.sets += loaded.store
                    return result
            except asyncio.CancelledError:
                load.give_up()
                raise
            except CacheError as error:
                load.give_up()
                reason = error
                break
            until = self._patience_ends()
        return await self._not_stored(result, factory, reason)

    def _attempt(self, key: Key, tags: tuple[str, ...]) -> Load:
        access = self._access
        encoded, partition = access.locate(key)
        return Load(
            access.router,
            map_name=access.name,
            partition=partition,
            key=encoded,
            token=access.operations.token(),
            tags=tags,
        )

    async def _not_stored(
        self, result: LoadResult | None, factory: Factory[Any], reason: CacheError | str
    ) -> LoadResult:
        """Log why a value is not stored, and return it. Load it without a lease if there is none yet."""
        if result is None:
            self._counts.misses += is_counted(factory)
            result = self._unusable.loaded(self._access, (await load_value(factory)).value, ())
        if isinstance(reason, CacheError):
            result.fault = reason
            reason = str(reason.__cause__ or reason)  # The error of the last attempt.
        logger.warning("map.loaded_not_stored map=%s error=%s", self._access.name, reason)
        return result


class Load:
    """One attempt to get an absent key."""

    def __init__(
        self,
        router: Router,
        *,
        map_name: str,
        partition: int,
        key: bytes,
        token: bytes,
        tags: Sequence[str],
    ) -> None:
        self._router = router
        self._map = map_name
        self._partition = partition
        self._key = key
        self._token = token
        self._tags = tags
        self._epoch = 0
        """Epoch in which the owner granted the lease."""

    async def turn(self, min_ttl: float, ttl: float, until: float, limit: RequestLimit) -> LoadTurn:
        """Poll the owner until it responds with a value, an error, or the lease.

        Raises:
            RejectedError, IndeterminateError: the owner did not respond by `until`, or stopped responding.
            LoaderError: another member's factory failed. Its own exception is raised if that can be rebuilt.
        """
        place = (self._map, self._partition, self._key)
        polls = limit is unlimited  # A limit could not distinguish a long poll from a hung owner.
        # A local owner responds at once, even if the caller has spent its patience on another flight.
        until = max(until, self._router.clock.monotonic() + ATTEMPT_MIN)
        while True:
            request = BeginLoad(*place, self._token, min_ttl, list(self._tags), ttl, polls)
            asking = self._router.call_owner(self._partition, request, until)
            reply = await limit(asking, WAIT_SECONDS if polls else 0.0)
            assert isinstance(reply, LoadTurn)
            if reply.turn == LOAD_FAILED:
                raise unpack_error(reply.value, LoaderError, "the loader on another member")
            if reply.turn in (LOAD_PRESENT, LOAD_YOURS):
                self._epoch = reply.epoch
                return reply
            current_waits().wait_for_lease(self._token, reply.value)
            until, polls = self._router.clock.monotonic() + LOAD_PATIENCE, True

    async def run(self, factory: Factory[Any], on_outdated: Callable[[], None]) -> Loaded[Any]:
        """Run the factory while renewing the lease. Report a failure to the owner, for the waiters.

        `on_outdated` is called if the lease is lost, for example because another caller wrote the key.
        """
        current_waits().got_lease()
        failure: BaseException | None = None
        try:
            async with asyncio.TaskGroup() as group:
                renewing = group.create_task(self._renew(on_outdated), name="loader.renew")
                try:
                    return await load_value(factory)
                except BaseException as error:  # noqa: BLE001  A group would wrap it.
                    failure = error
                finally:
                    renewing.cancel()
        except asyncio.CancelledError as error:  # It arrived while the renewals stopped.
            failure = error
        assert failure is not None, "either a value or a failure"
        if isinstance(failure, Exception) and not current_waits().is_abandoned:
            self._report(LoadOutcome.ERROR, pack_error(failure))
        else:
            self._report(LoadOutcome.NOTHING)
        raise failure

    async def _renew(self, on_outdated: Callable[[], None]) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            marks = current_waits().marks()
            request = RenewLoad(self._map, self._partition, self._key, self._token, marks)
            try:
                reply = await self._router.call_owner(self._partition, request)
            except CacheError:
                continue  # The owner is unreachable. The lease may expire, which is safe.
            assert isinstance(reply, LoadTurn)
            if reply.turn != LOAD_YOURS:
                on_outdated()
                return

    async def keep(self, encoded: bytes, ttl: float, *, store: bool, until: float) -> bool:
        """Send the loaded value to the owner, which stores it unless the key changed during the load.

        Returns:
            False if the partition's ownership changed. The caller must then reload.
        """
        outcome = LoadOutcome.STORE if store else LoadOutcome.PASS
        request = self._end(outcome, encoded, ttl)
        reply = await self._router.call_owner(self._partition, request, until)
        return not store or isinstance(reply, Done)

    def give_up(self) -> None:
        """Release the lease, so that another caller loads."""
        self._report(LoadOutcome.NOTHING)

    def _report(self, outcome: int, value: bytes = b"") -> None:
        self._router.notify_owner(self._partition, self._end(outcome, value, 0.0))

    def _end(self, outcome: int, value: bytes, ttl: float) -> EndLoad:
        place = (self._map, self._partition, self._key)
        return EndLoad(*place, self._token, outcome, value, ttl, self._epoch)
