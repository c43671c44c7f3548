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
import math
import secrets
from random import Random
from typing import Any, Final

import msgpack

from cache.adapters.connection import Word
from cache.adapters.layout import LEASE, milliseconds
from cache.adapters.scripts import BEGIN_LOAD, END_LOAD, RENEW_LOAD, Script
from cache.adapters.state import LoopState
from cache.errors import CacheError, LoaderError
from cache.flights import Factory, Loaded
from cache.keys import Key
from cache.load_attempts import LEASE_SECONDS, Attempt
from cache.logs import GuardedLogger
from cache.remote_errors import unpack_error
from cache.waits import current_waits

logger = GuardedLogger(__name__)

LEASE_MS: Final = round(LEASE_SECONDS * 1000)
WAIT_MIN: Final = 0.005
"""Initial seconds between two polls of a waiter. The interval grows by half each time."""
WAIT_MAX: Final = 0.2
TOKEN_BYTES: Final = 16

STORED, PASSED, FAILED, NOTHING = "S", "P", "E", "N"
"""The outcomes of a load."""


class ServerAttempt(Attempt):
    """An attempt whose lease the server grants.

    Args:
        state: the cache's connections and loads.
        key: the key to load.
        factory: makes the value.
        ttl: seconds to live, unless the factory specifies them. None for no expiry.
        tags: the value's tags, as far as they are known before the load.
        place: the key's bucket, the bucket's prefix, and the key's full name on the server.
    """

    def __init__(
        self,
        state: LoopState,
        *,
        key: Key,
        factory: Factory[Any],  # Any: values of every type
        ttl: float | None,
        tags: tuple[str, ...],
        place: tuple[int, bytes, bytes],
    ) -> None:
        super().__init__(key, factory, tags=tags, flights=state.flights)
        self._state = state
        self._ttl = ttl
        self._token = secrets.token_hex(TOKEN_BYTES).encode()
        self._bucket, base, data = place
        self._words = (data, base + LEASE + data[len(base) :], base, self._token)

    async def _run_script(self, script: Script, *arguments: Word) -> Any:  # Any: as `Reply`
        command = ("EVALSHA", script.digest, 2, *self._words, *arguments)
        return await self._state.router.one(self._bucket, command)

    async def _request(self, min_ttl: float) -> bytes | None:
        least: Word = "" if min_ttl <= 0 else "inf" if min_ttl == math.inf else int(min_ttl * 1000)
        seen, pause, rng = b"", WAIT_MIN, Random(self._token)
        needs_new_load = min_ttl == math.inf
        while True:
            request = self._run_script(BEGIN_LOAD, LEASE_MS, least, seen, *self._tags)
            reply: tuple[bytes, bytes] = await self._limit(request)
            turn, payload = reply
            if turn == b"Y":
                return None
            if needs_new_load and turn in (b"V", b"O"):
                seen, needs_new_load = b"", False  # That load may have begun before this call.
                continue
            if turn == b"V":
                return payload
            if turn == b"O":  # The outcome of the load with the token `seen`.
                if payload[:1].decode() == FAILED:
                    raise unpack_error(payload[1:], LoaderError, "the loader in another process")
                self._is_unstored = True
                return payload[1:]
            holder, marks = payload[: 2 * TOKEN_BYTES], payload[2 * TOKEN_BYTES :]
            current_waits().wait_for_lease(self._token, marks)
            if holder != seen:
                seen, pause = holder, WAIT_MIN
            await asyncio.sleep(pause * rng.uniform(0.8, 1.2))
            pause = min(1.5 * pause, WAIT_MAX)

    async def _renew(self, marks: bytes) -> bool:
        return bool(await self._run_script(RENEW_LOAD, LEASE_MS, marks))

    async def _send(self, loaded: Loaded[bytes]) -> bool:
        outcome, ttl = STORED if loaded.store else PASSED, milliseconds(loaded.ttl, self._ttl) or ""
        tags = msgpack.packb(list(loaded.tags)) if loaded.tags else b""
        return bool(await self._run_script(END_LOAD, outcome, ttl, tags, loaded.value))

    def _release(self, packed_error: bytes | None) -> None:
        self._state.release_soon(self._try_release(packed_error))

    async def _try_release(self, packed_error: bytes | None) -> None:
        outcome = NOTHING if packed_error is None else FAILED
        try:
            await self._run_script(END_LOAD, outcome, "", "", packed_error or b"")
        except CacheError as error:
            logger.debug("adapters.load_not_ended error=%s", error)
