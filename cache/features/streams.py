"""`Stream`: the reader's side of logs, which topics and entry events share."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final, Generic, Protocol, Self, TypeVar

from msgspec import MsgspecError
from msgspec.msgpack import decode, encode

from cache.errors import NO_RESPONSE, ClosedError, ConfigError, NoQuorumError, OverloadedError
from cache.features.drivers import is_blocking, sleep
from cache.store.addresses import At
from cache.store.records import LogMessage

T = TypeVar("T")

FETCH: Final = 256
"""Messages that a reader takes from a log at once."""

LOOK_INTERVAL: Final = 0.5
"""Seconds after which a reader looks without a signal, because a writer may have died before it gave one."""

RETRY_PAUSE: Final = 0.2


class Signals(Protocol):
    """The part of a `Backend` with which a reader waits."""

    def marks(self, *places: At) -> Mapping[At, int]:
        """Return the state of addresses, for a later `wait`."""
        ...

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        """Wait until one of the addresses has been signalled since `marks`."""
        ...

    def monotonic(self) -> float:
        """Return the clock of waits."""
        ...


class Stream(ABC, Generic[T]):
    """Messages of some logs. Use `async with`, then `async for`.

    If several tasks read one stream, one of them receives each message. While a cluster does not
    serve, a reader waits.
    """

    def __init__(self, signals: Signals, places: Sequence[At], reader: bytes) -> None:
        self._signals = signals
        self._places = places
        self._id = reader
        self._fetched: dict[At, bytes] = {}
        """For each log: the place of the last message in `_queue`, or before it."""
        self._queue: deque[tuple[At, LogMessage]] = deque()
        self._seen: Mapping[At, int] = {}
        self._look_at = 0.0
        self._state = "new"

    @abstractmethod
    async def _open(self, at: At) -> bytes:
        """Begin to follow a log, and return the place after which to read."""

    @abstractmethod
    async def _fetch(self, at: At, after: bytes) -> list[LogMessage]:
        """Return the next messages of a log."""

    @abstractmethod
    def _take(self, at: At, message: LogMessage) -> T | None:
        """Return what the reader gets for a message, or None to skip it."""

    async def _begin(self) -> None:
        for at in self._places:
            self._fetched[at] = await self._open(at)

    def _leave(self, at: At) -> None:
        """Stop following a log."""

    async def __aenter__(self) -> Self:
        if self._state != "new":
            raise ClosedError(f"{self!r} was entered before; make a new one")
        self._state = "open"
        try:
            await self._begin()
        except BaseException as error:
            await self.__aexit__(type(error))
            raise
        return self

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        was_open, self._state = self._state == "open", "closed"
        for at in self._places if was_open else ():
            self._leave(at)
        if was_open and kind is None:
            await is_blocking()  # The tasks of `Backend.send` go ahead of the caller's next call.

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        item = await self._next_within(math.inf)
        assert item is not None, "the wait has no limit"
        return item

    async def _next_within(self, seconds: float) -> T | None:
        """Return the next message, or None after `seconds`. A blocking caller cannot cancel a wait."""
        signals = self._signals
        deadline, is_last = signals.monotonic() + seconds, False
        while self._state == "open":
            while self._queue:
                if (item := self._take(*self._queue.popleft())) is not None:
                    return item
            if is_last:
                return None
            marks, is_last = signals.marks(*self._places), signals.monotonic() >= deadline
            try:
                has_fetched, now = await self._look(marks), signals.monotonic()
            except (*NO_RESPONSE, NoQuorumError, OverloadedError):  # The logs outlast an outage.
                await sleep(max(0.0, min(RETRY_PAUSE, deadline - signals.monotonic())))
                continue
            await signals.wait(marks, 0.0 if has_fetched else min(self._look_at, deadline) - now)
        if self._state == "new":
            raise ClosedError(f"{self!r}: enter it first, with `with` or `async with`")
        raise StopAsyncIteration

    async def _look(self, marks: Mapping[At, int]) -> bool:
        """Fetch from the logs that may have news, and return whether any had."""
        seen, now = dict(self._seen), self._signals.monotonic()
        if now >= self._look_at:
            seen, self._look_at = {}, now + LOOK_INTERVAL
        for at, mark in marks.items():
            if seen.get(at) != mark:
                after = self._fetched.get(at, b"")
                if not (messages := await self._fetch(at, after)):
                    seen[at] = mark
                elif self._fetched.get(at) is after:  # Otherwise another task was faster.
                    self._fetched[at] = messages[-1].place
                    self._queue.extend((at, message) for message in messages)
        self._seen = {at: seen[at] for at in marks if at in seen}
        return self._seen != marks


def pack_position(places: object) -> str:
    """Return a reader's places as text."""
    return urlsafe_b64encode(encode(places)).decode().rstrip("=")


def unpack_position(text: str, kind: Any, what: str) -> Any:  # Any: the type, and a value of it
    """Return the places in the text of `pack_position`, or raise `ConfigError`."""
    try:
        return decode(urlsafe_b64decode(text + "=" * (-len(text) % 4)), type=kind)
    except (ValueError, TypeError, MsgspecError) as error:
        raise ConfigError(f"after={text!r:.80}: give {what}") from error
