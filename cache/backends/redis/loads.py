"""The operations of a load, as scripts. A lease on the server lasts only while its holder renews it."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from functools import partial
from typing import Final

from cache.backends.redis.entries import payload, script_call, without_tags
from cache.backends.redis.layout import KeyLayout, milliseconds
from cache.backends.redis.scripts import BEGIN_LOAD, END_LOAD, RENEW_LOAD, RESERVE
from cache.backends.redis.server import Command, Word
from cache.backends.redis.sessions import RedisSession, Sessions
from cache.errors import CacheError
from cache.features.drivers import Timer
from cache.features.loads.operations import (
    LEASE,
    BeginLoad,
    EndLoad,
    LoadFound,
    LoadGranted,
    LoadOutcome,
    ReserveLoad,
    Running,
    StoreReserved,
)
from cache.store.addresses import At

LEASE_MS: Final = 10_000
"""Time without a renewal after which a lease expires. A loader that blocks its loop cannot renew."""
RENEW_SECONDS: Final = 2.0


def _token(number: int) -> str:
    return f"{number:032x}" if number else ""


class Loads:
    """Takes, renews and ends the leases of one cache."""

    def __init__(self, layout: KeyLayout, sessions: Sessions) -> None:
        self._layout, self._sessions = layout, sessions
        self._renewals: dict[int, Timer] = {}

    async def begin(
        self, session: RedisSession, begin: BeginLoad
    ) -> LoadFound | LoadGranted | Running | LoadOutcome:
        """Run a `BeginLoad`."""
        at, attempt = begin.at, begin.attempt
        least: Word = "inf" if begin.min_ttl == math.inf else int(begin.min_ttl * 1000)
        unreadable = b"" if begin.unreadable is None else b"u" + begin.unreadable
        asked = _token(attempt), LEASE_MS, int(LEASE * 1000), least, unreadable
        known = _token(begin.awaited), _token(begin.replaced)
        # The lease may be granted without a response.
        session.leases[attempt] = partial(self._release, session, at, attempt)
        call = script_call(self._layout, at, BEGIN_LOAD, *asked, *known, *begin.tags)
        turn, text, *left = await session.router.one(*call)
        if turn == b"Y":
            self._plan_renewal(session, at, attempt, text, RENEW_SECONDS)
            return LoadGranted(int(text, 16))
        session.leases.pop(attempt, None)
        if turn == b"B":
            is_here = self._sessions.is_held_here(holder := int(text, 16))
            return Running(holder, is_here, left[0] / 1000)
        if turn == b"E":
            return LoadOutcome(None, text)
        return (
            LoadFound(without_tags(text)) if turn == b"V" else LoadOutcome(without_tags(text), None)
        )

    async def end(self, session: RedisSession, end: EndLoad) -> bool:
        """Run an `EndLoad` or a `StoreReserved`."""
        self._stop_renewing(end.attempt)
        outcome = "E" if end.error else "N" if end.value is None else "S" if end.stores else "P"
        tags, value = payload(end.value or b"", end.tags)
        right, attempt = _token(end.right), _token(end.attempt)
        words: Command = right, attempt, outcome, milliseconds(end.ttl), tags, end.error or value
        state = await session.router.one(*script_call(self._layout, end.at, END_LOAD, *words))
        session.leases.pop(end.attempt, None)
        return bool(state == 1 or (state == -1 and not end.tags and type(end) is not StoreReserved))

    async def reserve(self, session: RedisSession, reserve: ReserveLoad) -> int:
        """Run a `ReserveLoad`."""
        words: Command = _token(reserve.right), LEASE_MS, *reserve.tags
        call = script_call(self._layout, reserve.at, RESERVE, *words)
        return int(await session.router.one(*call), 16)

    def give_up(self, attempt: int) -> None:
        """End the lease of an attempt in the background."""
        self._stop_renewing(attempt)
        if (session := self._sessions.holding(attempt)) and (
            release := session.leases.get(attempt)
        ):
            session.release_soon(release)

    async def _release(self, session: RedisSession, at: At, attempt: int) -> None:
        """End a lease, so that a waiter loads. If that fails, the lease expires."""
        try:
            with suppress(CacheError):
                await self.end(session, EndLoad(at, 0, attempt))
        finally:
            session.leases.pop(attempt, None)

    def _stop_renewing(self, attempt: int) -> None:
        if (timer := self._renewals.pop(attempt, None)) is not None:
            timer.cancel()

    def _plan_renewal(
        self, session: RedisSession, at: At, attempt: int, right: bytes, seconds: float
    ) -> None:
        async def renew() -> None:
            next_at, is_held = time.monotonic() + RENEW_SECONDS, attempt in session.leases
            with suppress(CacheError):  # The lease may then expire, which is safe.
                call = script_call(self._layout, at, RENEW_LOAD, right, LEASE_MS)
                is_held = is_held and await session.router.one(*call)
            if self._renewals.pop(attempt, None) is not None and is_held:
                self._plan_renewal(
                    session, at, attempt, right, max(0.0, next_at - time.monotonic())
                )

        is_blocking = session.loop is None
        self._renewals[attempt] = session.tasks.later(seconds, renew, is_blocking=is_blocking)
