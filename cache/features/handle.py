"""`Handle`: the state and the encoding that all features of one map share."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from cache.api import Cache, V
from cache.errors import (
    CodecError,
)
from cache.features.backend import Backend, Reader
from cache.store.addresses import At
from cache.store.counts import Calls
from cache.values.codec import check_key, decode_value, encode_key, naming_key
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.encoder import ValueCodec
from cache.values.keys import Key, Ttl
from cache.values.serializers import Serializer
from cache.values.unusable import Unusable

if TYPE_CHECKING:
    from cache.features.loads.loader import Source


class Handle(Cache[V]):
    """One map on one backend.

    Args:
        backend: runs the operations.
        name: the map's name.
        ttl: the default time to live. With `DEFAULT`, that of the map's policy applies.
        serializer: converts values to bytes.
        database: the map's store, if this process has one.
        key_bytes_max: the limit of an encoded key.
    """

    copies_values = True
    """Whether each read returns a new object."""

    _runs_in_any_thread = True
    _taken: Calls | None = None
    """The counts that the backend's tally has. None if the constructor has failed."""

    def __init__(
        self,
        backend: Backend,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        database: Source | None = None,
        key_bytes_max: int = 64 << 10,
    ) -> None:
        self.name = name
        self._backend = backend
        self._reader: Reader = backend
        self._own_database = database
        self._edit = backend.run if database is None else database.edit_one
        """Runs an operation that changes a key."""
        self._key_bytes_max = key_bytes_max
        self._default_ttl: float | None = None
        self._default_ttl = self._seconds(ttl)
        codec = ValueCodec(serializer, name)
        self._encode_value, self._decode = codec.encode, codec.decode
        self._unusable = Unusable(name)
        self._hits = self._misses = self._sets = self._deletes = 0
        self._taken = Calls()
        self._sample = backend.tally.sample
        self._turns = self._sample.turns
        backend.tally.follow(self)

    def __del__(self) -> None:
        if self._taken is not None:
            self._backend.tally.add(self.name, self._take_calls())

    @property
    def _database(self) -> Source | None:
        """The map's store. In a cluster, an operation or `_find_database` must have come first."""
        return self._own_database

    @property
    def _loads_rows(self) -> bool:
        database = self._database
        return database is not None and database.reads

    async def _find_database(self) -> Source | None:
        return self._database

    def _take_calls(self) -> Calls:
        taken, self._taken = self._taken, Calls(self._hits, self._misses, self._sets, self._deletes)
        return self._taken.minus(taken or Calls())

    def _at(self, key: Key) -> At:
        encoded = encode_key(key)
        if len(encoded) > self._key_bytes_max:
            check_key(encoded, self._key_bytes_max)
        return self._backend.locate(self.name, encoded)

    def _seconds(self, ttl: Ttl) -> float | None:
        """Return a time to live in seconds, or None for that of the map's policy."""
        if type(ttl) in (int, float) and 0 < ttl < 1e300:  # type: ignore[operator]  # a number
            return ttl  # type: ignore[return-value]
        return self._default_ttl if isinstance(ttl, Default) else parse_ttl(ttl) or math.inf

    def _encode(self, key: Key | None, value: object) -> bytes:
        try:
            encoded = self._encode_value(value)
            self._backend.check_size(len(encoded))
        except CodecError as error:
            raise naming_key(key, error) from error
        return encoded

    def _decoded(self, encoded: bytes | None, default: object) -> Any:  # Any: a value of the map
        """Return a value, or `default` if it is absent or unreadable."""
        return self._unusable.read(self._decode, encoded, default)

    def _as_read(self, value: object) -> object:
        return self._decode(self._encode(None, value))

    def _needs_types(self) -> bool:
        return self._decode is decode_value
