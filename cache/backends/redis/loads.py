"""Loads a key once for all processes, under a lease on the server.

A caller that misses a key requests its lease. The server grants it to one caller. Each other process polls at
growing intervals. If the lease ends without a value, because its holder died or was cancelled, the next
request gets it and the others keep waiting.

The holder renews the lease while the factory runs. A write, delete or invalidation revokes the lease, and the
loaded value is then not stored. An error, or a value with `store=False`, reaches only the callers that were
waiting, because later callers have not seen the load's token.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from random import Random
from typing import Any, Final, Self

import msgpack

from cache.backends.redis.layout import LEASE, Values, milliseconds
from cache.backends.redis.scripts import BEGIN_LOAD, END_LOAD, RENEW_LOAD, Script
from cache.backends.redis.server import Reply, Word
from cache.backends.redis.sessions import Session
from cache.errors import CacheError, LoaderError
from cache.features.drivers import Timer, drive, sleep
from cache.features.loads.cached_factory import limit_of
from cache.features.loads.flights import Factory, Loaded, ThreadFlight, load_value, run_factory
from cache.features.loads.waits import current_waits
from cache.values.keys import Key
from cache.values.remote_errors import pack_error, unpack_error
from cache.values.unusable import LoadResult, Unusable

LEASE_MS: Final = 10_000
"""Time without a renewal after which a lease expires. A loader that blocks its loop cannot renew."""
RENEW_SECONDS: Final = 2.0
WAIT_MIN: Final = 0.005
"""Initial seconds between two polls of a waiter. The interval grows by half each time."""
WAIT_MAX: Final = 0.2
TOKEN_BYTES: Final = 16

STORED, PASSED, FAILED, NOTHING = "S", "P", "E", "N"
"""The outcomes of a load."""


class Attempt:
    """One attempt to get an absent key, inside `share_load`. Use it in a `with` block.

    An attempt that leaves that block either knows that it holds no lease, or releases it.

    Args:
        session: the caller's connections and loads.
        key: the key to load.
        factory: makes the value.
        ttl: seconds to live, unless the factory specifies them. None for no expiry.
        tags: the value's tags, as far as they are known before the load.
        place: the key's bucket, the bucket's prefix, and the key's full name on the server.
    """

    def __init__(
        self,
        session: Session,
        *,
        key: Key,
        factory: Factory[Any],  # Any: values of every type
        ttl: float | None,
        tags: tuple[str, ...],
        place: tuple[int, bytes, bytes],
    ) -> None:
        self._session = session
        self._key = key
        self._factory = factory
        self._ttl = ttl
        self._tags = tags
        self._limit = limit_of(factory)
        self._waits = current_waits()
        self._token = secrets.token_hex(TOKEN_BYTES).encode()
        self._bucket, base, data = place
        self._words = (data, base + LEASE + data[len(base) :], base, self._token)
        self._renewal: Timer | None = None
        self._is_loading = False
        self.is_stored = False
        """Whether the server has stored the loaded value."""
        self.is_unstored = False
        """Whether `acquire` returned a value that another caller has loaded with `store=False`."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._release in self._session.leases:
            self._session.release_soon(self._release)

    async def acquire(self, min_ttl: float) -> bytes | None:
        """Wait for a value with `min_ttl` seconds left and return it, or return None with the lease.

        Raises:
            RejectedError, IndeterminateError: the server rejected the request, or did not respond.
            LoaderError: another process's factory failed. Its own exception is raised if that can be rebuilt.
        """
        least: Word = "" if min_ttl <= 0 else "inf" if min_ttl == math.inf else int(min_ttl * 1000)
        seen, pause, rng = b"", WAIT_MIN, Random(self._token)
        needs_new_load = min_ttl == math.inf
        while True:
            self._session.leases.add(self._release)  # It may be granted without a response.
            request = self._run(BEGIN_LOAD, LEASE_MS, least, seen, *self._tags)
            reply: tuple[bytes, bytes] = await self._limit(request)
            turn, payload = reply
            if turn == b"Y":
                return None
            self._session.leases.discard(self._release)
            if needs_new_load and turn in (b"V", b"O"):
                seen, needs_new_load = b"", False  # That load may have begun before this call.
                continue
            if turn == b"V":
                return payload
            if turn == b"O":  # The outcome of the load with the token `seen`.
                if payload[:1].decode() == FAILED:
                    raise unpack_error(payload[1:], LoaderError, "the loader in another process")
                self.is_unstored = True
                return payload[1:]
            holder, marks = payload[: 2 * TOKEN_BYTES], payload[2 * TOKEN_BYTES :]
            self._waits.wait_for_lease(self._token, marks)
            if holder != seen:
                seen, pause = holder, WAIT_MIN
            await sleep(pause * rng.uniform(0.8, 1.2))
            pause = min(1.5 * pause, WAIT_MAX)

    async def load(self, values: Values, unusable: Unusable) -> LoadResult:
        """Run the factory under the lease, and send its value. A failure to send is the result's `fault`."""
        self._waits.got_lease()
        try:
            loaded = await self._run_factory()
        except Exception as error:
            # The lease ends before the call does, or the caller's next call would get this error, too.
            with suppress(CacheError):
                await self._check_lease()
                if not self._waits.is_abandoned:
                    await self._limit(self._end(FAILED, payload=pack_error(error)), is_write=True)
            raise
        tags, ttl = loaded._tags_with(self._tags), milliseconds(loaded.ttl, self._ttl) or ""
        result = unusable.loaded(values, loaded.value, tags, key=self._key)
        result.is_unstored = not loaded.store
        try:  # A server that fails the check gets no value, because the callers would wait twice.
            if result.is_unstored or result.raw is None:
                await self._check_lease()
            outcome = NOTHING if result.raw is None else STORED if loaded.store else PASSED
            sending = self._end(outcome, ttl, tags, result.raw or b"")
            self.is_stored = await self._limit(sending, is_write=True)
        except CacheError as error:
            result.fault = result.fault or error
            unusable.log_not_stored(error)
        return result

    async def _run(self, script: Script, *arguments: Word) -> Reply:
        command = ("EVALSHA", script.digest, 2, *self._words, *arguments)
        return await self._session.router.one(self._bucket, command)

    async def _check_lease(self) -> None:
        """Close the load to new callers, and outdate it if the lease is lost; see `share_load`."""
        flight = self._session.flights.detach_current(self._key)
        if flight is not None and flight.has_late_caller:
            flight.is_outdated = not await self._limit(self._run(RENEW_LOAD, LEASE_MS, b""))

    async def _run_factory(self) -> Loaded[Any]:
        self._is_loading = True
        try:
            self._plan_renewal(RENEW_SECONDS)
            if self._session.loop is None:
                return run_factory(self._factory)
            return await load_value(self._factory)
        finally:
            self._is_loading = False
            if self._renewal is not None:
                self._renewal.cancel()

    def _plan_renewal(self, seconds: float) -> None:
        is_blocking = self._session.loop is None
        self._renewal = self._session.tasks.later(seconds, self._renew, is_blocking=is_blocking)

    async def _renew(self) -> None:
        next_at = time.monotonic() + RENEW_SECONDS
        with suppress(CacheError):  # The lease may expire before the next renewal, which is safe.
            if self._is_loading and not await self._run(RENEW_LOAD, LEASE_MS, self._waits.marks()):
                with self._waits.running():
                    self._session.flights.outdate_current(self._key)
                return
        if self._is_loading:
            self._plan_renewal(max(0.0, next_at - time.monotonic()))

    async def _end(
        self, outcome: str, ttl: Word = "", tags: tuple[str, ...] = (), payload: bytes = b""
    ) -> bool:
        packed = msgpack.packb(tags) if tags else b""
        is_stored = bool(await self._run(END_LOAD, outcome, ttl, packed, payload))
        self._session.leases.discard(self._release)
        return is_stored

    async def _release(self) -> None:
        """End the lease, so that a waiter loads. If that fails, the lease expires."""
        try:
            with suppress(CacheError):
                await self._end(NOTHING)
        finally:
            self._session.leases.discard(self._release)


async def share_load(
    session: Session,
    key: Key,
    load: Callable[[], Coroutine[Any, Any, LoadResult]],
    *,
    tags: tuple[str, ...],
    min_ttl: float,
) -> LoadResult:
    """Start or join a session's load of a key, and return a result that satisfies `min_ttl`.

    A call that joins a load late asks the server again afterwards, because of this race:

    1. The load reads the source.
    2. Another process changes the source, and invalidates the key.
    3. The call joins the load, which does not know of that invalidation.

    The late calls share that request, which is usually a hit. An error or an unstored value would be loaded
    twice that way, so the load checks its lease instead. If the server has failed, they take the result.
    """
    flights = session.flights

    async def join(*, is_refresh: bool = False) -> LoadResult:
        if session.loop is not None:
            return await flights.run(key, load, tags=tags, needs_new_load=is_refresh)
        return flights.run_blocking(
            key, lambda: Loaded(drive(load())), tags=tags, needs_new_load=is_refresh
        ).value

    earlier = None if min_ttl == math.inf else flights.running(key)
    try:
        result = await join(is_refresh=min_ttl == math.inf)
    except Exception:
        if earlier is None or not earlier.is_outdated or flights.is_closed:
            raise
        if not (earlier.has_ended if isinstance(earlier, ThreadFlight) else earlier.task.done()):
            raise
        is_doubtful = True
    else:
        is_stored = result.fault is None and not result.is_unstored
        is_doubtful = earlier is not None and (earlier.is_outdated or is_stored)
    if is_doubtful:
        result = await join()
    while result.min_ttl < min_ttl:  # The shared flight accepted a stored value.
        result = await join()
    return result
