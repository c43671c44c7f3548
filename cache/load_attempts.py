"""`Attempt`: the caller's side of a lease to load a key from Redis. The adapter supplies the requests.

The grantor is the Redis server. It responds with the value, grants the lease, or keeps
the caller waiting. The holder renews the lease while its factory runs, and then sends the value.

Invariant: an attempt that leaves its `with` block either knows that it holds no lease, or releases it.
"""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Self

from cache.asyncio_cleanup import time_limit
from cache.cached_factory import limit_of
from cache.durations import Default, parse_ttl
from cache.errors import CacheError, UnavailableError
from cache.flights import Factory, Loaded, SingleFlight, load_value
from cache.keys import Key
from cache.remote_errors import pack_error
from cache.unusable_values import Codec, LoadResult, Unusable
from cache.waits import current_waits

LEASE_SECONDS: Final = 10.0
"""Seconds without a renewal after which a lease expires. A loader that blocks its loop cannot renew."""
RENEW_SECONDS: Final = LEASE_SECONDS / 5


class Attempt(ABC):
    """One attempt to get an absent key, inside a load of `SingleFlight`. Use it in a `with` block.

    Args:
        key: the key to load.
        factory: makes the value.
        tags: the value's tags, as far as they are known before the load.
        flights: the `SingleFlight` that runs this attempt. A lost lease outdates its load.
    """

    def __init__(
        self,
        key: Key,
        factory: Factory[Any],  # Any: values of every type
        *,
        tags: tuple[str, ...],
        flights: SingleFlight[LoadResult],
    ) -> None:
        self._key = key
        self._factory = factory
        self._tags = tags
        self._flights = flights
        self._limit = limit_of(factory)
        self._loop = asyncio.get_running_loop()
        self._may_hold = False
        self._packed_error: bytes | None = None
        self.is_stored = False
        """Whether the grantor accepted the loaded value for storing."""
        self._is_unstored = False
        """Whether `acquire` returned a value that another caller has loaded with `store=False`."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # The garbage collector ends the loads of a closed loop, in any thread. Their leases expire.
        if self._may_hold and asyncio._get_running_loop() is self._loop:
            self._release(self._packed_error)

    async def acquire(self, min_ttl: float) -> bytes | None:
        """Wait for a value with `min_ttl` seconds left and return it, or return None with the lease.

        Raises:
            RejectedError, IndeterminateError: the grantor rejected the request, or did not respond.
            LoaderError: another process's factory failed. Its own exception is raised if that can be rebuilt.
        """
        self._may_hold = True  # A request may get the lease although its response never arrives.
        raw = await self._request(min_ttl)
        self._may_hold = raw is None
        return raw

    def found(self, value: object, raw: bytes, min_ttl: float) -> LoadResult:
        """Return the result of an attempt whose `acquire` has returned `raw`, which decodes to `value`."""
        return LoadResult(value, raw, min_ttl=min_ttl, is_unstored=self._is_unstored)

    async def load(self, codec: Codec, unusable: Unusable) -> LoadResult:
        """Run the factory under the lease, and send its value. A failure to send is the result's `fault`."""
        current_waits().got_lease()
        try:
            loaded = await self._run_factory()
        except Exception:
            with suppress(CacheError):
                await self._check_lease()
            raise
        tags = loaded._tags_with(self._tags)
        ttl = loaded.ttl if isinstance(loaded.ttl, Default) else parse_ttl(loaded.ttl)
        result = unusable.loaded(codec, loaded.value, tags, key=self._key)
        result.is_unstored = not loaded.store
        try:  # A grantor that fails the check gets no value, because the callers would wait twice.
            if result.is_unstored or result.raw is None:
                await self._check_lease()
            if result.raw is not None:
                sending = self._send(Loaded(result.raw, ttl, tags, loaded.store))
                self.is_stored = await self._limit(sending, is_write=True)
                self._may_hold = False
        except CacheError as error:
            result.fault = result.fault or error
            unusable.log_not_stored(error)
        return result

    async def _check_lease(self) -> None:
        """Close the load to new callers, and outdate it if the lease is lost; see `share_load`.

        Raises:
            CacheError: the grantor rejected the request, or did not respond.
        """
        flight = self._flights.detach_current(self._key)
        if flight is None or not flight.has_late_caller:
            return
        try:
            async with time_limit(RENEW_SECONDS):
                flight.is_outdated = not await self._limit(self._renew(b""))
        except TimeoutError:
            text = f"the lease of a load was not confirmed within {RENEW_SECONDS:g} s"
            raise UnavailableError(text) from None

    async def _run_factory(self) -> Loaded[Any]:
        """Run the factory while renewing the lease. Keep its error for the waiters."""
        async with asyncio.TaskGroup() as group:
            renewing = group.create_task(self._keep_renewing(), name="load.renew")
            try:
                return await load_value(self._factory)
            except BaseException as error:  # noqa: BLE001  # A group would wrap it.
                failure = error
            finally:
                renewing.cancel()
        if isinstance(failure, Exception) and not current_waits().is_abandoned:
            self._packed_error = pack_error(failure)
        raise failure

    async def _keep_renewing(self) -> None:
        pause = RENEW_SECONDS
        while True:
            await asyncio.sleep(pause)
            next_at = self._loop.time() + RENEW_SECONDS
            # The lease may expire before the next renewal, which is safe.
            with suppress(CacheError):
                if not await self._renew(current_waits().marks()):
                    self._flights.outdate_current(self._key)
                    return
            pause = next_at - self._loop.time()  # A renewal that timed out is repeated at once.

    @abstractmethod
    async def _request(self, min_ttl: float) -> bytes | None:
        """Poll the grantor; see `acquire`."""

    @abstractmethod
    async def _renew(self, marks: bytes) -> bool:
        """Renew the lease, and return whether this attempt still held it. For `marks`, see `cache.waits`."""

    @abstractmethod
    async def _send(self, loaded: Loaded[bytes]) -> bool:
        """End the lease with an encoded value, and return `is_stored`."""

    @abstractmethod
    def _release(self, packed_error: bytes | None) -> None:
        """End the lease in the background. The waiters raise the error. Without one, a waiter loads."""


async def share_load(
    flights: SingleFlight[LoadResult],
    key: Key,
    load: Callable[[], Awaitable[LoadResult]],
    *,
    tags: tuple[str, ...],
    min_ttl: float,
) -> LoadResult:
    """Start or join this process's load of a key, and return a result that satisfies `min_ttl`.

    A call that joins a load late asks the grantor again afterwards, because of this race:

    1. The load reads the source.
    2. Another process changes the source, and invalidates the key.
    3. The call joins the load, which does not know of that invalidation.

    The late calls share that request, which is usually a hit. An error or an unstored value would be loaded
    twice that way, so the load checks its lease instead. If the grantor has failed, they take the result.
    """
    is_refresh = min_ttl == math.inf
    earlier = None if is_refresh else flights.running(key)
    try:
        result = await flights.run(key, load, tags=tags, needs_new_load=is_refresh)
    except Exception:
        if (
            earlier is None
            or not (earlier.is_outdated and earlier.task.done())
            or flights.is_closed
        ):
            raise
        is_doubtful = True
    else:
        is_stored = result.fault is None and not result.is_unstored
        is_doubtful = earlier is not None and (earlier.is_outdated or is_stored)
    if is_doubtful:
        result = await flights.run(key, load, tags=tags)
    while result.min_ttl < min_ttl:  # The shared flight accepted a stored value.
        result = await flights.run(key, load, tags=tags)
    return result
