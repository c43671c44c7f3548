"""Entry processors: functions that read and change an entry atomically.

The caller reads the entry, runs the function, and stores the change only if the entry is still the same.
Otherwise it runs the function again. So an application's code never runs inside a transaction.
"""

from __future__ import annotations

import enum
import inspect
import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from cache.api import V
from cache.errors import ConfigError, OverloadedError, UnknownProcessorError
from cache.features.drivers import sleep
from cache.features.entries.operations import Edit
from cache.features.entries.reads import Reads
from cache.store.rows import Entry, Rows
from cache.values.codec import decode_key, decode_value, encode_value
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.entries import Processor
from cache.values.keys import Key, Ttl

RESERVED: Final = "cache."
"""Name prefix of the built-in processors."""
NAME_MAX: Final = 128


class KeepTtl(enum.Enum):
    """Type of `KEPT`."""

    KEPT = "kept"


KEPT: Final = KeepTtl.KEPT
"""Keeps the key's current time to live. A new key gets the map's default."""


class Change(NamedTuple):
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

    def __init__(self, key: bytes, held: Entry | None, now: float, *, default_ttl: float) -> None:
        self._key = key
        self._version = None if held is None else held.version
        self._now = now
        self._default_ttl = default_ttl
        self._state = Change(None) if held is None else Change(held.value, held.expiry, held.tags)
        self._is_changed = False

    @property
    def key(self) -> Key:
        """The key."""
        return decode_key(self._key)

    @property
    def exists(self) -> bool:
        """Whether the key is present (also when its value is None)."""
        return self._state.value is not None

    @property
    def raw(self) -> bytes | None:
        """The encoded value, None if the key is absent."""
        raw: bytes | None = self._state.value
        return raw

    @property
    def value(self) -> Any:  # Any: a MessagePack value
        """The value, None if the key is absent: see `exists`. To change what is stored, call `set`."""
        return None if self.raw is None else decode_value(self.raw)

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
        self.set_raw(encode_value(value), self._expiry(ttl), keep_tags=True)

    def set_raw(self, raw: bytes, expires_at: float, *, keep_tags: bool) -> None:
        """Store an encoded value that expires at `expires_at`."""
        self._state = Change(raw, expires_at, self._state.tags if keep_tags else ())
        self._is_changed = True

    def touch(self, ttl: Ttl) -> None:
        """Set a new time to live, if the key is present."""
        if self.exists:
            is_touch = self._state.is_touch or not self._is_changed
            self._state = self._state._replace(expiry=self._expiry(ttl), is_touch=is_touch)
            self._is_changed = True

    def delete(self) -> None:
        """Remove the key, and its row if the map writes to a store."""
        self._state, self._is_changed = Change(None), True

    def _expiry(self, ttl: Ttl | KeepTtl) -> float:
        if not isinstance(ttl, KeepTtl):
            return self._expiry_after(ttl)
        return self._state.expiry if self.exists else self._expiry_after(DEFAULT)

    def _expiry_after(self, ttl: Ttl) -> float:
        seconds = self._default_ttl if isinstance(ttl, Default) else parse_ttl(ttl)
        return self._now + (seconds or math.inf)

    def take(self) -> Change | None:
        """Return the change, or None if there is none."""
        return self._state if self._is_changed else None


class Processors:
    """The entry processors of one process, by name."""

    def __init__(self, builtin: Mapping[str, Processor] | None = None) -> None:
        self.functions: dict[str, Processor] = dict(builtin or {})

    def register(self, name: str, function: Processor) -> None:
        """Register `function` under `name`.

        Raises:
            ConfigError: the name is invalid, reserved or taken, or the function is async or not callable.
        """
        if not isinstance(name, str) or not 1 <= len(name) <= NAME_MAX:
            raise ConfigError(f"processor name {name!r}: must be 1 to {NAME_MAX} characters")
        if name.startswith(RESERVED):
            raise ConfigError(f"processor name {name!r}: the prefix {RESERVED!r} is reserved")
        if not callable(function):
            raise ConfigError(f"processor {name!r}: {function!r} cannot be called")
        if inspect.iscoroutinefunction(function):
            raise ConfigError(
                f"processor {name!r}: an async function cannot be atomic; read what it needs first "
                "and pass it as an argument"
            )
        if self.functions.setdefault(name, function) is not function:
            raise ConfigError(f"processor {name!r}: another function has this name")

    def named(self, name: str) -> Processor:
        """Return a function, or raise `UnknownProcessorError`."""
        if not isinstance(name, str):
            raise UnknownProcessorError(
                f"processor {name!r}: pass the name that it is registered by"
            )
        if name not in self.functions:
            raise UnknownProcessorError(
                f"no processor {name!r} here; call register_processor in this process"
            )
        return self.functions[name]


class Swap(Edit[bool], frozen=True):
    """Makes a change if the key still has its version, and returns whether it did."""

    version: int | None
    change: Change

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


class Processing(Reads[V]):
    """`execute` of a map."""

    _processors: Processors

    def register_processor(self, name: str, function: Processor) -> None:
        self._processors.register(name, function)

    async def execute(self, key: Key, function: str, *arguments: Any) -> Any:
        # Any: MessagePack values.
        backend, process = self._backend, self._processors.named(function)
        packed, at = encode_value(list(arguments)), self._at(key)
        deadline, pause = backend.monotonic() + backend.timeout, 0.0
        while True:
            held, now = await self._loaded_entry(key)
            ttl = backend.rules(self.name).ttl if self._default_ttl is None else self._default_ttl
            entry = MutableEntry(at[1], held, now, default_ttl=ttl)
            given: Any = decode_value(packed)
            result = decode_value(encode_value(process(entry, *given)))
            if (change := entry.take()) is None:
                return result
            backend.check_size(len(change.value or b""))
            if await self._edit(Swap(at, None if held is None else held.version, change)):
                return result
            if backend.monotonic() > deadline:
                raise OverloadedError(
                    f"execute({key!r}): others kept changing the key while {function!r} ran; make the"
                    " function faster, or use a lock"
                )
            if pause:
                await sleep(pause * backend.random.random())
            pause = min(2 * pause or 0.0001, 0.01)
