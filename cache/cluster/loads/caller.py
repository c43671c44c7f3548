"""The caller's side of `get_or_set`: only one caller in the cluster loads an absent key.

The key's owner grants the lease of an `Attempt`. If the owner does not respond, the caller loads without a
lease, because the data source may still work. A rejection is raised only before the factory runs. After that,
the caller gets the value, unless its `min_ttl` is infinite.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from cache.cached_factory import RequestLimit, has_ended, is_counted, limit_of, unlimited
from cache.cluster.loads.messages import (
    LOAD_BUSY,
    LOAD_FAILED,
    LOAD_LOST,
    LOAD_PASSED,
    LOAD_PRESENT,
    LOAD_TOO_OLD,
    LOAD_YOURS,
    BeginLoad,
    EndLoad,
    LoadOutcome,
    LoadTurn,
    RenewLoad,
)
from cache.cluster.loads.owner import WAIT_SECONDS
from cache.cluster.maps.messages import Get
from cache.cluster.owner.operations import wire_ttl
from cache.cluster.routing.access import MapAccess
from cache.cluster.routing.outcomes import NOT_APPLIED
from cache.cluster.routing.router import ATTEMPT_MIN, READ_TIMEOUT
from cache.cluster.routing.state import MapState
from cache.cluster.transport.link import StalledLinkError
from cache.cluster.wire.messages import NEVER, Done
from cache.entries import ABSENT
from cache.errors import (
    NO_RESPONSE,
    CacheError,
    ClosedError,
    IndeterminateError,
    LoaderError,
    NoQuorumError,
    NotOwnerError,
    OperationTimeoutError,
    OverloadedError,
    StoreError,
    UnavailableError,
)
from cache.flights import Factory, Loaded, SingleFlight
from cache.keys import Key
from cache.load_attempts import LEASE_SECONDS, Attempt, share_load
from cache.remote_errors import unpack_error
from cache.unusable_values import LoadResult
from cache.waits import current_waits

UNRESPONSIVE_OWNER_TIMEOUT: Final = WAIT_SECONDS + READ_TIMEOUT
"""Seconds that an owner has to respond, including its long poll while another caller loads."""

OWNER_TIMEOUT_NAME: Final = (
    f"a load's wait for the key's owner (at most {UNRESPONSIVE_OWNER_TIMEOUT:g} s)"
)
"""Describes `UNRESPONSIVE_OWNER_TIMEOUT` in error messages."""

POLL_TIMEOUT_MIN: Final = WAIT_SECONDS + READ_TIMEOUT / 2
"""The first request is a long poll only if this many seconds remain after the read."""

UNRESPONSIVE_OWNER_ERRORS: Final = (*NO_RESPONSE, StalledLinkError)
"""Errors after which the caller loads without a lease. A full link to a healthy owner is not one."""

FAILOVER_ERRORS: Final = (NotOwnerError, OperationTimeoutError, StalledLinkError, UnavailableError)
"""Errors after which a call that must store its value waits for a failover, and loads again."""

REPETITIONS_MAX: Final = 3
"""Maximum number of times that a call repeats its load after one of the `FAILOVER_ERRORS`."""

LOADS_MAX: Final = 5
"""Maximum number of times that one flight runs its factory, if it loses its lease during each load."""

LOSSES_MIN: Final = 5
"""Number of leases that must end without a value before a call can stop waiting."""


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
        until = owner_deadline(self._access)
        # `cached` has just read the key. It reads again only if a store may have the row.
        if min_ttl < math.inf and (is_counted(factory) or self._access.is_loaded):
            # A row from a store gets `ttl` and `tags` only if it is loaded under this call's lease.
            read = self._access.peek if tags or ttl != NEVER else self._access.read
            try:
                raw = await _limit_before_lease(self._access, factory)(read(key, until))
            except UNRESPONSIVE_OWNER_ERRORS:
                until = self._access.now()
            else:
                if (
                    min_ttl <= 0
                    and (value := self._unusable.read(self._access.decode, raw)) is not ABSENT
                ):
                    self._counts.hits += is_counted(factory)
                    return value
            if self._access.is_loaded:
                until = owner_deadline(self._access)  # The read may have waited for the store.
        remaining = until - self._access.now()
        if (pacer := self._access.router.pacer).must_wait():
            await pacer.wait()

        async def load() -> LoadResult:
            until = self._access.now() + remaining  # This call may have waited for another's load.
            return await self._load(key, factory, ttl, tags, min_ttl, until)

        shared = partial(share_load, self._flights, key, load, tags=tags, min_ttl=min_ttl)
        if min_ttl < math.inf:
            result = await shared()
        else:
            result = await self._outlast_failover(shared, key, limit_of(factory))
        return result.take(self._access.decode, min_ttl)

    async def _outlast_failover(
        self, load: Callable[[], Awaitable[LoadResult]], key: Key, limit: RequestLimit
    ) -> LoadResult:
        """Run a load whose value must be stored. If the owner is silent, load again after the failover.

        The wait is outside the flight, because the flight's other callers need no stored value. One
        repetition is not enough, because it may join a flight that began before the failover.
        """
        router = self._access.router
        deadline = router.deadline()
        result = await load()
        for _ in range(REPETITIONS_MAX):
            if not isinstance(result.fault, FAILOVER_ERRORS) or has_ended(limit, result.fault):
                break
            # The factory's time does not count, but the load's own wait for the owner does.
            deadline = max(deadline, router.deadline() - UNRESPONSIVE_OWNER_TIMEOUT)
            try:
                await limit(self._await_owner(key, deadline))
            except NOT_APPLIED:
                break
            # A rejection must not replace the earlier error, because the earlier value may be stored.
            with suppress(ClosedError, NoQuorumError, OverloadedError):
                repeated = await load()
                result = result if isinstance(repeated.fault, NOT_APPLIED) else repeated
        return result

    async def _await_owner(self, key: Key, deadline: float) -> None:
        """Wait until the key's owner serves a read. Raise `RejectedError` at `deadline`."""
        encoded, partition = self._access.locate(key)
        request = Get(self._access.name, partition, encoded, False, loads=False)
        await self._access.router.read_on_owner(partition, request, deadline)

    async def _load(
        self,
        key: Key,
        factory: Factory[Any],
        ttl: float,
        tags: tuple[str, ...],
        min_ttl: float,
        until: float,
    ) -> LoadResult:
        """Load a key, and reload it if the lease was lost and an old value may be left.

        Only the owner that granted a lease knows whether the key was written or invalidated during the load.
        The next owner therefore does not store the result, and without a reload an old value would stay.
        The same holds if the lease ends without a write of the key, for example because it expires.
        """
        access = self._access
        result: LoadResult | None = None
        needed_ttl = max(0.0, min_ttl)
        fault: CacheError | None = None
        new_attempt = partial(
            OwnerAttempt, access, self._flights, key=key, factory=factory, ttl=ttl, tags=tags
        )
        gives_up_at = access.router.clock.monotonic() + 2 * LEASE_SECONDS
        for count in range(LOADS_MAX):
            if count > 1 and min_ttl < math.inf and access.router.clock.monotonic() > gives_up_at:
                break  # A factory that blocks its loop loses every lease.
            with new_attempt(until=until) as attempt:
                try:
                    raw = await attempt.acquire(needed_ttl)
                except CacheError as error:
                    if result is None and not attempt.is_owner_silent(error):
                        raise
                    fault = error
                    break
                if raw is None:
                    self._counts.misses += is_counted(factory)
                    result = await attempt.load(access, self._unusable)
                    self._counts.sets += attempt.is_stored
                    if not attempt.must_reload:
                        return result
                    # The call may still return this result, which is too old for later callers.
                    self._flights.outdate_current(key)
                    # A former owner may have stored the value, if its response was lost.
                    fault = IndeterminateError(
                        f"a key of {access.name!r} may keep its old value, because its owner changed or its"
                        f" lease ended during each of {count + 1} loads; repeat the call"
                    )
                elif (value := self._unusable.read(access.decode, raw)) is not ABSENT:
                    self._counts.hits += is_counted(factory)
                    return attempt.found(value, raw, needed_ttl)
                else:
                    needed_ttl = math.inf
                    fault = UnavailableError(
                        f"other callers load values for a key of {access.name!r} that are unreadable here;"
                        " give all callers the same serializer"
                    )
            until = owner_deadline(access)
        if result is None:
            self._counts.misses += is_counted(factory)
            loaded = await new_attempt(until=until).load_without_lease()
            result = self._unusable.loaded(access, loaded.value, ())
        assert fault is not None
        result.fault = fault
        self._unusable.log_not_stored(fault)
        return result


class OwnerAttempt(Attempt):
    """An attempt whose lease the key's owner grants. `until` is the deadline of the first response."""

    def __init__(
        self,
        access: MapAccess,
        flights: SingleFlight[Any],
        *,
        key: Key,
        factory: Factory[Any],
        ttl: float,
        tags: tuple[str, ...],
        until: float,
    ) -> None:
        super().__init__(key, factory, tags=tags, flights=flights)
        encoded, self._partition = access.locate(key)
        self._access = access
        self._router = access.router
        self._token = access.router.operations.token()
        self._lease = (access.name, self._partition, encoded, self._token)
        self._ttl = ttl
        self._until = until
        self._grant = LoadTurn(LOAD_BUSY, b"")
        """The response with which the owner granted the lease, once it has."""
        self.must_reload = False
        """Whether the value was not stored, although the key may still have an older one."""
        self._has_loader_error = False
        """Whether `acquire` raised the error of another caller's factory, which can have any class."""
        self._is_late = until <= access.now()
        """Whether the preceding read has reached the deadline, which counts as an unresponsive owner."""

    def is_owner_silent(self, error: CacheError) -> bool:
        """Return whether an error of `acquire` means that the caller should load without a lease."""
        is_full = self._is_late and isinstance(error, OverloadedError)
        return not self._has_loader_error and (
            is_full or isinstance(error, UNRESPONSIVE_OWNER_ERRORS)
        )

    async def _request(self, min_ttl: float) -> bytes | None:
        limit = _limit_before_lease(self._access, self._factory)
        now = self._router.clock.monotonic()
        # A limit or an early deadline could not distinguish a long poll from a hung owner.
        polls = limit is unlimited and self._until - now >= POLL_TIMEOUT_MIN
        # A local owner responds at once, even if the caller has spent its time on another flight.
        until = max(self._until, now + ATTEMPT_MIN)
        loss_count, losses_end_at = 0, math.inf
        needs_new_load = min_ttl == math.inf
        while True:
            request = BeginLoad(
                *self._lease, min_ttl, list(self._tags), self._ttl, polls, needs_new_load
            )
            call = self._router.call_owner(
                self._partition, request, until, timeout_name=OWNER_TIMEOUT_NAME
            )
            reply = await limit(call, WAIT_SECONDS if polls else 0.0)
            assert isinstance(reply, LoadTurn)
            if reply.turn == LOAD_FAILED:
                self._has_loader_error = True
                raise unpack_error(reply.value, LoaderError, "the loader on another member")
            if reply.turn in (LOAD_PRESENT, LOAD_PASSED):
                self._is_unstored = reply.turn == LOAD_PASSED
                return reply.value
            if reply.turn == LOAD_YOURS:
                self._grant = reply
                return None
            if reply.turn == LOAD_TOO_OLD:
                needs_new_load = False
            if reply.turn == LOAD_LOST:
                loss_count += 1
                losses_end_at = min(losses_end_at, self._router.deadline())
                if loss_count >= LOSSES_MIN and self._router.clock.monotonic() > losses_end_at:
                    # The factory now runs without a lease, so its value is too old for later callers.
                    self._flights.detach_current(self._key)
                    raise self._error_of_losses()
            current_waits().wait_for_lease(self._token, reply.value)
            until, polls = self._router.clock.monotonic() + UNRESPONSIVE_OWNER_TIMEOUT, True

    def _error_of_losses(self) -> CacheError:
        """Return `StoreError` on a read-through map, because the factory runs after `UnavailableError`."""
        kind = StoreError if self._access.is_loaded else UnavailableError
        return kind(
            f"the loads of a key of {self._access.name!r} were invalidated or given up, one after the other,"
            " for operation_timeout; invalidate the key less often, or make its loads faster"
        )

    async def _renew(self, marks: bytes) -> bool:
        reply = await self._router.call_owner(self._partition, RenewLoad(*self._lease, marks))
        assert isinstance(reply, LoadTurn)
        return reply.turn == LOAD_YOURS

    async def _send(self, loaded: Loaded[bytes]) -> bool:
        outcome = LoadOutcome.STORE if loaded.store else LoadOutcome.PASS
        ttl = wire_ttl(loaded.ttl, self._ttl)
        grant = (self._grant.epoch, self._grant.replaces, self._grant.granted_at)
        request = EndLoad(*self._lease, outcome, loaded.value, ttl, *grant)
        until = owner_deadline(self._access)
        reply = await self._router.call_owner(
            self._partition, request, until, timeout_name=OWNER_TIMEOUT_NAME
        )
        self.must_reload = loaded.store and not isinstance(reply, Done)
        return loaded.store and not self.must_reload

    def _release(self, packed_error: bytes | None) -> None:
        request = plain = EndLoad(*self._lease, LoadOutcome.NOTHING, b"", 0.0, self._grant.epoch)
        if packed_error is not None:
            request = replace(plain, outcome=LoadOutcome.ERROR, value=packed_error)
        # A late error would reach the caller's next load, and the retries of waiters would flood a slow link.
        retry = plain if self._grant.turn == LOAD_YOURS else None
        self._router.notify_owner(self._partition, request, retry=retry)


def _limit_before_lease(access: MapAccess, factory: Factory[Any]) -> RequestLimit:
    """Return the limit of the requests before a load. There is none if they wait for the map's store."""
    return unlimited if access.is_loaded else limit_of(factory)


def owner_deadline(access: MapAccess) -> float:
    """Return the deadline for the owner's response. After it, the caller goes on without the owner."""
    return min(access.router.deadline(), access.now() + UNRESPONSIVE_OWNER_TIMEOUT)
