"""Entry processors: functions that run on a key's owner, next to the data. Pure.

Every member registers the function under the same name, and callers send only the name and the arguments. The
function receives the entry, may change it, and returns a value. It runs atomically on the owner's event loop.
If it raises, the entry does not change.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from cache.cluster.owner.operations import Outcome
from cache.cluster.replication.entries import Entry, Stamper, is_loaded
from cache.codec import (
    check_value,
    decode_key,
    decode_value,
    encode_value,
    untagged,
    with_tags_of,
)
from cache.durations import Default, parse_ttl
from cache.errors import CodecError, UnknownProcessorError
from cache.features.processors import RESERVED
from cache.features.processors import Processors as Registry
from cache.keys import Key, Ttl
from cache.remote_errors import pack_error

Processor = Callable[..., Any]  # Any: MessagePack values in and out
"""Called with a `MutableEntry` and the arguments of `execute`."""

WRAPPING_BYTES: Final = 16
"""Bytes that a built-in processor may add to a stored value that it returns."""


class KeepTtl(enum.Enum):
    """Type of `KEPT`."""

    KEPT = "kept"


KEPT: Final = KeepTtl.KEPT
"""Keeps the key's current time to live. A new key gets the map's default."""


class MutableEntry:
    """The entry that a processor reads and changes; see `DistributedMap.execute`.

    Changes show at once in `value`, `exists` and `ttl`, and take effect when the function returns.
    Owners have no serializer: `value` raises `CodecError` for serialized data, and `set` uses MessagePack.
    """

    __slots__ = (
        "_changed",
        "_default_ttl",
        "_held",
        "_key",
        "_now",
        "_outcome",
        "_stamper",
        "was_deleted",
    )

    def __init__(
        self, key: bytes, held: Entry | None, stamper: Stamper, *, default_ttl: float
    ) -> None:
        alive = held is not None and held.value is not None and stamper.now < held.expires_at
        self._key = key
        self._held = self._outcome = held if alive else None
        self._now = stamper.now
        self._stamper = stamper
        self._default_ttl = default_ttl
        self._changed = False
        self.was_deleted = False
        """Whether `delete` was called. That outdates a running load, even if the key was absent."""

    @property
    def key(self) -> Key:
        """The key."""
        return decode_key(self._key)

    @property
    def exists(self) -> bool:
        """Whether the key is present (also when its value is None)."""
        return self._outcome is not None

    @property
    def raw(self) -> bytes | None:
        """The encoded value without its tags, None if the key is absent."""
        if self._outcome is None:
            return None
        assert self._outcome.value is not None, "a live entry has a value"
        return untagged(self._outcome.value)

    @property
    def value(self) -> Any:  # Any: a MessagePack value
        """The value, None if the key is absent: see `exists`. To change what is stored, call `set`."""
        raw = self.raw
        return None if raw is None else decode_value(raw)

    @property
    def ttl(self) -> float | None:
        """Seconds left; `math.inf` if the key never expires, None if it is absent."""
        return None if self._outcome is None else self._outcome.expires_at - self._now

    @property
    def version(self) -> tuple[int, int] | None:
        """Version that was stored when the function began, None if the key was absent."""
        return None if self._held is None else self._held.version

    def set(self, value: Any, ttl: Ttl | KeepTtl = KEPT) -> None:  # Any: a MessagePack value
        """Store a value, and keep the entry's tags.

        Args:
            value: the new value.
            ttl: the new time to live. By default the key keeps its current one.

        Raises:
            CodecError: the value cannot be stored.
        """
        self.set_raw(encode_value(value), self._ends_at(ttl), keep_tags=True)

    def set_raw(self, raw: bytes, expires_at: float, *, keep_tags: bool) -> None:
        """Store an encoded value that expires at `expires_at`."""
        if keep_tags and self._outcome is not None and self._outcome.value is not None:
            raw = with_tags_of(self._outcome.value, raw)
        self._outcome = self._stamper.live(raw, expires_at)
        self._changed = True

    def touch(self, ttl: Ttl) -> None:
        """Set a new time to live, if the key is present."""
        if self._outcome is None:
            return
        assert self._outcome.value is not None, "a live entry has a value"
        if self._changed and not is_loaded(self._outcome):
            self.set_raw(self._outcome.value, self._ends_at(ttl), keep_tags=False)
        else:
            self._outcome = self._stamper.touched(self._outcome, self._ends_at(ttl))
            self._changed = True

    def delete(self) -> None:
        """Remove the key, and its row if the map writes to a store."""
        self._outcome, self.was_deleted = None, True
        self._changed = self._held is not None or self._stamper.needs_tombstone_if_absent

    @property
    def default_ends_at(self) -> float:
        """Instant at which a value with the map's default time to live expires."""
        return self._stamper.expires_at(self._default_ttl)

    @property
    def kept_ends_at(self) -> float:
        """Instant at which the key expires. An absent key gets the map's default time to live."""
        return self.default_ends_at if self._outcome is None else self._outcome.expires_at

    def _ends_at(self, ttl: Ttl | KeepTtl) -> float:
        if isinstance(ttl, KeepTtl):
            return self.kept_ends_at
        if isinstance(ttl, Default):
            return self.default_ends_at
        seconds = parse_ttl(ttl)
        return math.inf if seconds is None else self._now + seconds

    def take(self) -> Entry | None:
        """Return the entry to store, None if nothing is to change."""
        if not self._changed:
            return None
        return self._stamper.tombstone() if self._outcome is None else self._outcome


class ExecutionError(Exception):
    """A processor raised an exception, which `packed` holds in encoded form."""

    def __init__(self, packed: bytes) -> None:
        super().__init__("a processor raised")
        self.packed = packed


class Processors(Registry):
    """The entry processors that are registered on one member."""

    def __init__(self, builtin: Mapping[str, Processor], *, value_limit: int) -> None:
        super().__init__(builtin)
        self._value_limit = value_limit

    def run(
        self, name: str, entry: MutableEntry, arguments: bytes, *others: MutableEntry
    ) -> Outcome:
        """Run a function on an entry; return the entry to store (None for no change) and the encoded result.

        The function receives `others` after its arguments, and the caller takes their changes.

        Raises:
            ExecutionError: the function is unknown, raised, or produced a value that cannot be stored.
        """
        try:
            function = self.functions.get(name)
            if function is None:
                raise UnknownProcessorError(
                    f"no processor {name!r} here; call node.register_processor on every member"
                )
            given = decode_value(arguments)
            if not isinstance(given, list):
                raise CodecError("arguments of a processor must be a list")
            result = encode_value(function(entry, *given, *others))
            stored = entry.take()
            margin = WRAPPING_BYTES if name.startswith(RESERVED) else 0
            check_value(result, self._value_limit + margin)
            if stored is not None and stored.value is not None:
                check_value(stored.value, self._value_limit)
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:
            # Nothing awaits here, so a CancelledError comes from the function itself.
            raise ExecutionError(pack_error(error)) from error
        return stored, result
