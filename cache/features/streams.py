"""`Stream`: the reader's side of logs, which topics and entry events share."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final, Generic, Self, TypeVar

from msgspec import MsgspecError
from msgspec.msgpack import decode, encode

from cache.errors import ClosedError, ConfigError
from cache.features.backend import Backend
from cache.store.operation import At
from cache.store.records import Message

T = TypeVar("T")

FETCH: Final = 256
"""Messages that a reader takes from a log at once."""

LOOK_INTERVAL: Final = 0.5
"""Seconds after which a reader looks without a signal, because a writer may have died before it gave one."""


class Stream(ABC, Generic[T]):
    """Messages of some logs. Use `async with`, then `async for`.

    If several tasks read one stream, one of them receives each message.
    """

    def __init__(self, backend: Backend, places: Sequence[At]) -> None:
        self._backend = backend
        self._places = places
        self._id = os.urandom(8)
        self._fetched: dict[At, bytes] = {}
        """For each log: the place of the last message in `_queue`, or before it."""
        self._queue: deque[tuple[At, Message]] = deque()
        self._seen: Mapping[At, int] = {}
        self._look_at = 0.0
        self._state = "new"

    @abstractmethod
    async def _open(self, at: At) -> bytes:
        """Begin to follow a log, and return the place after which to read."""

    @abstractmethod
    async def _fetch(self, at: At, after: bytes) -> list[Message]:
        """Return the next messages of a log."""

    @abstractmethod
    def _take(self, at: At, message: Message) -> T | None:
        """Return what the reader gets for a message, or None to skip it."""

    def _leave(self, at: At) -> None:
        """Stop following a log."""

    async def __aenter__(self) -> Self:
        if self._state != "new":
            raise ClosedError(f"{self!r} was entered before; make a new one")
        self._state = "open"
        try:
            for at in self._places:
                self._fetched[at] = await self._open(at)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._state = "closed"
        for at in self._places:
            self._leave(at)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        backend = self._backend
        while self._state == "open":
            while self._queue:
                if (item := self._take(*self._queue.popleft())) is not None:
                    return item
            marks, seen = backend.marks(*self._places), dict(self._seen)
            if backend.monotonic() >= self._look_at:
                seen, self._look_at = {}, backend.monotonic() + LOOK_INTERVAL
            for at, mark in marks.items():
                if seen.get(at) != mark:
                    after = self._fetched[at]
                    if not (messages := await self._fetch(at, after)):
                        seen[at] = mark
                    elif self._fetched[at] is after:  # Otherwise another task was faster.
                        self._fetched[at] = messages[-1].place
                        self._queue.extend((at, message) for message in messages)
            self._seen = seen
            await backend.wait(marks, 0.0 if seen != marks else self._look_at - backend.monotonic())
        if self._state == "new":
            raise ClosedError(f"{self!r}: enter it first, with `async with`")
        raise StopAsyncIteration


def pack_position(places: object) -> str:
    """Return a reader's places as text."""
    return urlsafe_b64encode(encode(places)).decode().rstrip("=")


def unpack_position(text: str, kind: Any, what: str) -> Any:  # Any: the type, and a value of it
    """Return the places in the text of `pack_position`, or raise `ConfigError`."""
    try:
        return decode(urlsafe_b64decode(text + "=" * (-len(text) % 4)), type=kind)
    except (ValueError, TypeError, MsgspecError) as error:
        raise ConfigError(f"after={text!r:.80}: give {what}") from error
