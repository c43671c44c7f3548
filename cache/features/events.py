"""Entry events: a reader of a map's change logs."""

from __future__ import annotations

import zlib
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, get_args

from msgspec.msgpack import Decoder

from cache.errors import ConfigError, NotOwnerError
from cache.features.backend import Backend
from cache.features.streams import FETCH, Signals, Stream, pack_position, unpack_position
from cache.store.addresses import At
from cache.store.eviction import Purge
from cache.store.operation import Operation
from cache.store.records import PLACE, LogMessage
from cache.store.rows import CHANGES, FOLLOWERS, Rows
from cache.values.codec import decode_key, encode_key, key_starts
from cache.values.keys import Key

EventKind = Literal["created", "updated", "removed", "expired", "evicted", "invalidated"]
KINDS: Final[tuple[EventKind, ...]] = get_args(EventKind)

LINGER_SECONDS: Final = 60.0
"""Seconds for which changes are logged after a reader has left, so that it can resume."""

_change = Decoder(tuple[EventKind, bytes, bytes]).decode


@dataclass(frozen=True, slots=True)
class EntryEvent:
    """A change of one entry."""

    kind: EventKind
    key: Key
    value: Any  # Any: a value of the map
    """The new value, or the last value of an entry that is gone. None without `include_value`."""


@dataclass(frozen=True, slots=True)
class EventsMissed:
    """Events were lost at this point in the stream."""

    count: int | None
    """The number of lost events. None means that it is unknown and may be zero."""


class Follow(Operation[bytes], frozen=True):
    """Logs a part's changes for a reader, and returns the end of that log."""

    reader: bytes
    is_wide = True

    def apply(self, rows: Rows, now: float) -> bytes:
        return rows.follow(self.at[0], self.reader, now)


class Unfollow(Operation[None], frozen=True):
    """Lets the log end, unless another reader follows it."""

    reader: bytes
    is_wide = True

    def apply(self, rows: Rows, now: float) -> None:
        rows.records.put(FOLLOWERS + self.at[0], self.reader, b"", deadline=now + LINGER_SECONDS)


class ReadChanges(Operation[tuple[list[LogMessage], bool, bool]], frozen=True):
    """Returns the next changes, whether the reader is known, and whether entries have expired."""

    reader: bytes
    after: bytes
    writes = False
    is_wide = True

    def apply(self, rows: Rows, now: float) -> tuple[list[LogMessage], bool, bool]:
        name = self.at[0]
        is_known = rows.records.get(FOLLOWERS + name, self.reader, now) is not None
        return rows.logs.read(CHANGES + name, self.after, FETCH), is_known, rows.has_due(now)


class EntryEvents(Stream[EntryEvent | EventsMissed]):
    """The events of a map's entries, from `Cache.events`. Use `async with`, then `async for`.

    The events of one key arrive once each, and in order. Different keys have no order. A reader that falls
    behind gets `EventsMissed` before any later event.
    """

    def __init__(
        self,
        signals: Signals,
        places: Sequence[At],
        decode: Callable[[Any], object],  # Any: a value as the log keeps it
        *,
        kinds: Iterable[EventKind] | None = None,
        key: Key | None = None,
        prefix: str | None = None,
        include_value: bool = False,
        after: str | None = None,
        reader: bytes = b"",
        rename: Callable[[Key], Key] = lambda key: key,
    ) -> None:
        super().__init__(signals, places, reader)
        self._rename = rename
        self._kinds = (
            KINDS if kinds is None else (kinds,) if isinstance(kinds, str) else tuple(kinds)
        )
        if not self._kinds or any(kind not in KINDS for kind in self._kinds):
            raise ConfigError(f"kinds={self._kinds!r}: give one or more of {KINDS}")
        if key is not None and prefix is not None:
            raise ConfigError("key and prefix: give one of them")
        self._key = None if key is None else encode_key(key)
        self._starts = key_starts((prefix or "").encode())
        self._decode = decode if include_value else None
        self._read: dict[At, bytes] = {}
        """For each log: the place of the last message that the application has read."""
        self._resumes: tuple[int, list[bytes]] | None = None
        if after is not None:
            self._resumes = layout, read = unpack_position(
                after, tuple[int, list[bytes]], "the `token` of an earlier stream"
            )
            is_whole = layout or len(read) == len(places)
            if not is_whole or any(len(place) != PLACE.size for place in read):
                raise ConfigError(f"after={after!r:.80}: give the `token` of a stream of this map")
            self._read = {} if layout else dict(zip(places, read, strict=True))

    def __repr__(self) -> str:
        return f"<EntryEvents of {self._places[0][0]!r}>"

    @property
    def token(self) -> str:
        """The position after the last event that was read, for `events(after=…)`."""
        return pack_position((self._layout(), [self._read.get(at, b"") for at in self._places]))

    def _layout(self) -> int:
        """Return a number that changes when a cluster's partitions move, and 0 outside a cluster."""
        return zlib.crc32(b"".join(at[1] for at in self._places))

    @abstractmethod
    async def _follow(self, at: At) -> bytes:
        """Have a part's changes logged, and return the end of that log."""

    @abstractmethod
    def _unpack(self, change: Any) -> tuple[EventKind, bytes, Any]:  # Any: as the log keeps them
        """Return the kind, the encoded key and the value of a change."""

    async def _open(self, at: At) -> bytes:
        return self._read.setdefault(at, await self._follow(at))

    def _take(self, at: At, message: LogMessage) -> EntryEvent | EventsMissed | None:
        if message.missed != 0:
            self._queue.appendleft((at, message._replace(missed=0)))
            return EventsMissed(message.missed)
        self._read[at] = message.place
        if not message.value:  # The first message of a log only names it.
            return None
        kind, key, value = self._unpack(message.value)
        if (
            kind not in self._kinds
            or self._key not in (None, key)
            or not key.startswith(self._starts)
        ):
            return None
        return EntryEvent(kind, self._rename(decode_key(key)), self._decode and self._decode(value))


class StoredEvents(EntryEvents):
    """The events of a map in a store."""

    def __init__(
        self, backend: Backend, name: str, decode: Callable[[bytes], object], **options: Any
    ) -> None:  # Any: the options of `Cache.events`
        reader = backend.random.randbytes(8)
        super().__init__(backend, backend.parts(name), decode, reader=reader, **options)
        self._backend = backend

    async def _begin(self) -> None:
        """Follow the parts as they are now. Only their owners log changes, so a move is a gap."""
        follows = [Follow(at, self._id) for at in self._backend.parts(self._places[0][0])]
        ends = {follow.at: end for follow, end in await self._backend.run_parts(follows)}
        self._places, (layout, read) = sorted(ends), self._resumes or (None, [])
        if layout == self._layout() and len(read) == len(ends):
            ends = dict(zip(self._places, read, strict=True))
        elif layout is not None:
            self._queue.append((self._places[0], LogMessage(ends[self._places[0]], b"", None)))
        self._read, self._fetched, self._resumes = dict(ends), ends, (-1, [])

    async def _look(self, marks: Mapping[At, int]) -> bool:
        try:
            return await super()._look(marks)
        except NotOwnerError:
            if marks.keys() == self._fetched.keys():  # Otherwise another task was faster.
                for at in self._places:
                    self._leave(at)
                await self._begin()
            return True

    async def _follow(self, at: At) -> bytes:
        return await self._backend.run(Follow(at, self._id))

    def _leave(self, at: At) -> None:
        self._backend.send(Unfollow(at, self._id))

    async def _fetch(self, at: At, after: bytes) -> list[LogMessage]:
        while True:
            messages, is_known, has_due = await self._backend.run(ReadChanges(at, self._id, after))
            if not is_known and self._state == "open":  # The log begins anew, which shows as a gap.
                await self._follow(at)
            elif has_due and not messages:
                await self._backend.run(Purge(at))
            else:
                return messages

    def _unpack(self, change: bytes) -> tuple[EventKind, bytes, bytes]:
        return _change(change)
