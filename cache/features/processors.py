"""Entry processors: functions that read and change an entry atomically.

The caller reads the entry, runs the function, and stores the change only if the entry is still the same.
Otherwise it runs the function again. So an application's code never runs inside a transaction.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from cache.errors import OverloadedError
from cache.features.drivers import sleep
from cache.features.entries.operations import Edit
from cache.features.entries.reads import entry_or_row
from cache.features.handle import Codec
from cache.features.views import View
from cache.store.rows import Entry, Rows
from cache.values.codec import Reference, decode_key, encode_value
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.keys import Key, Ttl
from cache.values.rewrites import with_notes_of


class KeepTtl(enum.Enum):
    """Type of `KEPT`."""

    KEPT = "kept"


KEPT: Final = KeepTtl.KEPT
"""Keeps the key's current time to live. A new key gets the map's default."""


class ProcessedEntry(NamedTuple):
    """An entry as a processor has left it."""

    value: Any  # Any: the value as the cache keeps it
    """None if the key is absent."""
    expiry: float = math.inf
    tags: tuple[str, ...] = ()
    is_touch: bool = False


class MutableEntry:
    """The entry that a processor reads and changes; see `Cache.execute`.

    Changes show at once in `value`, `exists` and `ttl`, and take effect when the function returns.
    No serializer applies: `value` raises `CodecError` for serialized data, and `set` uses MessagePack.
    """

    def __init__(
        self, key: Key, held: Entry | None, now: float, default_ttl: float, codec: Codec
    ) -> None:
        self._key = key
        self._codec = codec
        self._version = None if held is None else held.version
        self._now = now
        self._default_ttl = default_ttl
        self._state = (
            ProcessedEntry(None)
            if held is None
            else ProcessedEntry(held.value, held.expiry, held.tags)
        )
        self._is_changed = False

    @property
    def key(self) -> Key:
        """The key."""
        return self._key

    @property
    def exists(self) -> bool:
        """Whether the key is present (also when its value is None)."""
        return self._state.value is not None

    @property
    def raw(self) -> bytes | None:
        """The encoded value, None if the key is absent."""
        raw: bytes | None = self._state.value
        return encode_value(raw.value) if isinstance(raw, Reference) else raw

    @property
    def value(self) -> Any:  # Any: a MessagePack value
        """The value, None if the key is absent: see `exists`. To change what is stored, call `set`."""
        return self._codec.decode(self._state.value) if self.exists else None

    @property
    def ttl(self) -> float | None:
        """Seconds left; `math.inf` if the key never expires, None if it is absent."""
        return self._state.expiry - self._now if self.exists else None

    @property
    def version(self) -> tuple[int, int] | None:
        """Version that was stored when the function began, None if the key was absent."""
        return None if self._version is None else (self._version, 0)

    def set(self, value: Any, ttl: Ttl | KeepTtl = KEPT) -> None:  # Any: a MessagePack value
        """Store a value, and keep the entry's tags. By default the key keeps its time to live.

        Raises:
            CodecError: the value cannot be stored.
        """
        raw = with_notes_of(self._state.value, self._codec.encode(value))
        self.set_raw(raw, self._expiry(ttl), keep_tags=True)

    def set_raw(self, raw: bytes, expires_at: float, *, keep_tags: bool) -> None:
        """Store an encoded value that expires at `expires_at`."""
        self._state = ProcessedEntry(raw, expires_at, self._state.tags if keep_tags else ())
        self._is_changed = True

    def touch(self, ttl: Ttl) -> None:
        """Set a new time to live, if the key is present."""
        if self.exists:
            is_touch = self._state.is_touch or not self._is_changed
            self._state = self._state._replace(expiry=self._expiry(ttl), is_touch=is_touch)
            self._is_changed = True

    def delete(self) -> None:
        """Remove the key, and its row if the map writes to a store."""
        self._state, self._is_changed = ProcessedEntry(None), True

    def _expiry(self, ttl: Ttl | KeepTtl) -> float:
        if not isinstance(ttl, KeepTtl):
            return self._expiry_after(ttl)
        return self._state.expiry if self.exists else self._expiry_after(DEFAULT)

    def _expiry_after(self, ttl: Ttl) -> float:
        seconds = self._default_ttl if isinstance(ttl, Default) else parse_ttl(ttl)
        return self._now + (seconds or math.inf)

    def take(self) -> ProcessedEntry | None:
        """Return the change, or None if there is none."""
        return self._state if self._is_changed else None


class Swap(Edit[bool], frozen=True):
    """Makes a change if the key still has its version, and returns whether it did."""

    version: int | None
    change: ProcessedEntry

    def apply(self, rows: Rows, now: float) -> bool:
        at, entry, change = self.at, rows.get(self.at, now), self.change
        if (entry and entry.version) != self.version:
            return False
        if change.value is None:
            rows.remove(at, now)
        elif change.is_touch and entry is not None:
            rows.touch(at, entry, change.expiry, now)
        else:
            rows.put(at, change.value, change.expiry, change.tags, now)
            if entry is not None:
                rows.use(at, now)
        return True


async def execute(view: View, key: Key, function: str, arguments: Sequence[object]) -> Any:
    """Run a processor on a key: in this process if it has the function, and otherwise at the owner."""
    # Any: MessagePack values.
    handle, at = view.handle, view.at(key)
    backend, (encode, decode, _) = handle.backend, handle.plain_codec
    handle.require("entry processors")
    await backend.ready()  # `setup` may register the function.
    if isinstance(function, str) and function not in handle.processors.functions:
        return await handle.execute_elsewhere(at, function, arguments, view.ttl)
    process, packed = handle.processors.named(function), encode(list(arguments))
    deadline, pause = backend.monotonic() + backend.timeout, 0.0
    while True:
        held, now = await entry_or_row(view, key)
        ttl = backend.rules(handle.name).ttl if view.ttl is None else view.ttl
        entry = MutableEntry(decode_key(at[1]), held, now, ttl, handle.plain_codec)
        result = decode(encode(process(entry, *decode(packed))))
        if (change := entry.take()) is None:
            return result
        backend.check_size(len(change.value or b""))
        if await handle.edit(Swap(at, None if held is None else held.version, change)):
            return result
        if backend.monotonic() > deadline:
            raise OverloadedError(
                f"execute({key!r}): others kept changing the key while {function!r} ran; make the"
                " function faster, or use a lock"
            )
        if pause:
            await sleep(pause * backend.random.random())
        pause = min(2 * pause or 0.0001, 0.01)
