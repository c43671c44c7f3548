"""Loads a key once for all processes, under a lease on the server.

A caller that misses a key requests its lease. The server grants it to one caller. Each other process polls at
growing intervals. If the lease ends without a value, because its holder died or was cancelled, the next
request gets it and the others keep waiting.

The holder renews the lease while the factory runs. A write, delete or invalidation revokes the lease, and the
loaded value is then not stored. An error, or a value with `store=False`, reaches only the callers that were
waiting, because later callers have not seen the load's token.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import secrets
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final

import msgpack

from cache.adapters.connection import Word
from cache.adapters.scripts import BEGIN_LOAD, END_LOAD, RENEW_LOAD, Script
from cache.adapters.state import LoopState
from cache.cached_factory import RequestLimit
from cache.cluster.owner.remote_errors import pack_error, unpack_error
from cache.errors import NO_RESPONSE, CacheError, LoaderError
from cache.flights import Factory, Loaded, load_value
from cache.waits import current_waits

logger = logging.getLogger(__name__)

LEASE_MS: Final = 10_000
"""Milliseconds until a lease expires without renewal. A loader that blocks its event loop cannot renew."""
RENEW_SECONDS: Final = 2.0
WAIT_MIN: Final = 0.005
"""Initial seconds between two polls of a waiter. The interval grows by half each time."""
WAIT_MAX: Final = 0.2
TOKEN_BYTES: Final = 16

STORED, PASSED, FAILED, NOTHING = "S", "P", "E", "N"
"""The outcomes of a load."""


class Busy(Exception):  # noqa: N818  # It is a signal, not an error.
    """Another caller holds the lease."""

    def __init__(self, lease: bytes) -> None:
        self.holder, self.marks = lease[: 2 * TOKEN_BYTES], lease[2 * TOKEN_BYTES :]


class Load:
    """One attempt to get an absent key."""

    def __init__(
        self,
        state: LoopState,
        tags: tuple[str, ...],
        *,
        bucket: int,
        base: bytes,
        keys: Sequence[bytes],
    ) -> None:
        self.state = state
        self.tags = tags
        self.token = secrets.token_hex(TOKEN_BYTES).encode()
        self._rng = Random(self.token)
        self._bucket = bucket
        self._base = base
        self._keys = keys

    async def _run_script(self, script: Script, *arguments: Word) -> Any:  # Any: as `Reply`
        command = ("EVALSHA", script.digest, 2, *self._keys, self._base, self.token, *arguments)
        return await self.state.router.one(self._bucket, command)

    async def wait_for_value_or_lease(self, min_ttl: float, limit: RequestLimit) -> bytes | None:
        """Wait for a value and return it, or return None when this attempt gets the lease.

        Raises:
            LoaderError: another process's factory failed. If this process knows the class of the original
                exception, it raises that instead.
            CacheError: the server does not respond.
        """
        seen = b""
        pause = WAIT_MIN
        while True:
            try:
                return await limit(self._begin(min_ttl, seen))
            except (*NO_RESPONSE, asyncio.CancelledError):
                self.give_up()  # The request may still get the lease.
                raise
            except Busy as busy:
                current_waits().wait_for_lease(self.token, busy.marks)
                if busy.holder != seen:
                    seen, pause = busy.holder, WAIT_MIN
            await asyncio.sleep(pause * self._rng.uniform(0.8, 1.2))
            pause = min(1.5 * pause, WAIT_MAX)

    async def _begin(self, min_ttl: float, seen: bytes) -> bytes | None:
        """Request the value, the outcome of the load with the token `seen`, or the lease (None).

        Raises:
            Busy: another caller holds the lease.
        """
        least: Word = "" if min_ttl <= 0 else "inf" if min_ttl == math.inf else int(min_ttl * 1000)
        state, payload = await self._run_script(BEGIN_LOAD, LEASE_MS, least, seen, *self.tags)
        match state:
            case b"Y":
                return None
            case b"V":
                value: bytes = payload
                return value
            case b"O":
                return passed_value(payload[:1].decode(), payload[1:])
            case _:
                raise Busy(payload)

    async def run(self, factory: Factory[Any], on_outdated: Callable[[], None]) -> Loaded[Any]:
        """Run the factory while renewing the lease. If the factory fails, notify the waiters.

        Calls `on_outdated` if the lease is lost, for example because another process wrote the key.
        """
        current_waits().got_lease()
        failure: BaseException | None = None
        try:
            async with asyncio.TaskGroup() as group:
                renewing = group.create_task(self._renew(on_outdated), name="load.renew")
                try:
                    return await load_value(factory)
                except BaseException as error:  # noqa: BLE001  # A group would wrap it.
                    failure = error
                finally:
                    renewing.cancel()
        except asyncio.CancelledError as error:  # It arrived while the renewals stopped.
            failure = error
        assert failure is not None, "either a value or a failure"
        if isinstance(failure, Exception) and not current_waits().is_abandoned:
            self._release_soon(FAILED, pack_error(failure))
        else:
            self.give_up()
        raise failure

    async def _renew(self, on_outdated: Callable[[], None]) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            try:
                is_held = await self._extend()
            except CacheError:
                continue  # The lease may expire before the next attempt, which is safe.
            if not is_held:
                on_outdated()
                return

    async def _extend(self) -> bool:
        """Renew the lease; return whether this attempt still held it."""
        return bool(await self._run_script(RENEW_LOAD, LEASE_MS, current_waits().marks()))

    async def keep(
        self, encoded: bytes, ttl_ms: int | None, tags: Sequence[str], *, store: bool
    ) -> bool:
        """Send the loaded value to the server; return whether the server stored it."""
        packed = msgpack.packb(list(tags)) if tags else b""
        outcome, ttl = STORED if store else PASSED, "" if ttl_ms is None else ttl_ms
        return bool(await self._run_script(END_LOAD, outcome, ttl, packed, encoded))

    def give_up(self) -> None:
        """Release the lease, so that another caller can load."""
        self._release_soon(NOTHING)

    def _release_soon(self, outcome: str, payload: bytes = b"") -> None:
        """Release the lease in the background, without a value."""
        # If the cache is closing, no task can start, and the lease expires by itself.
        with contextlib.suppress(RuntimeError):
            self.state.spawn(self._try_release(outcome, payload), name="load.end")

    async def _try_release(self, outcome: str, payload: bytes) -> None:
        try:
            await self._end(outcome, payload)
        except CacheError as error:
            logger.debug("adapters.load_not_ended error=%s", error)

    async def _end(self, outcome: str, payload: bytes) -> None:
        """Release the lease without storing a value."""
        await self._run_script(END_LOAD, outcome, "", "", payload)


def passed_value(outcome: str, payload: bytes) -> bytes:
    """Return the value that another process's load passed on.

    Raises:
        Exception: the error of its factory, or `LoaderError` if the class is unknown here.
    """
    if outcome == FAILED:
        raise unpack_error(payload, LoaderError, "the loader in another process")
    return payload
