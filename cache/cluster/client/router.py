"""`Router`: finds the owners of keys and parts by the routes of one table. Pure.

A *narrowed* part is made of the partitions that one member owns in one shard.
"""

from __future__ import annotations

from typing import Final

from msgspec.msgpack import encode

from cache.cluster.ids import Address
from cache.cluster.replication.call_messages import Routes, WireKey
from cache.store.addresses import (
    SHARD_SHIFT,
    SLOT_SHIFT,
    At,
    database_slot,
    locate_in_cluster,
    partition_of,
)
from cache.store.header import READ_MASK
from cache.store.member_rows import scope_of
from cache.values.codec import check_key, encode_key
from cache.values.keys import Key, memory_of

SPLITS_MAX: Final = 4096

ITEM_BYTES: Final = 1024
"""The bytes that a key or an operation counts in a message besides its own. They bound their number."""

TARGETS_BYTES_MAX: Final = 16_384 * ITEM_BYTES
"""The bound of the remembered targets, by their sizes. They take about a quarter of that in memory."""

Lane = tuple[Address, str, int]
"""An owner, a map and the number of partitions: what the keys of one `Read` share."""

Target = tuple[Lane, int, WireKey, int, int]
"""Where to read a key: its lane, its partition, its form on the wire, its size there, and its read slot."""

_NO_TARGETS: Final[dict[object, Target]] = {}


class Router:
    """Remembers its answers. Any thread may use it."""

    def __init__(self, routes: Routes, key_bytes_max: int) -> None:
        self.routes = routes
        self._targets: dict[str, dict[object, Target]] = {}
        """For each map: the targets of recent text keys."""
        self._key_bytes_max = key_bytes_max
        self._targets_bytes = 0
        self._splits: dict[tuple[bytes, int], list[bytes]] = {}

    def owner_of(self, at: At) -> Address | None:
        """Return the address of the owner of a key or a narrowed part, or None if there is none."""
        owners = self.routes.owners
        if is_narrowed(at):
            return owners[min(scope_of(at[1])) % len(owners)]
        return owners[partition_of(at[2], len(owners))]

    def targets(self, name: str, keys: list[Key]) -> list[Target | None]:
        """Return where to read each key, or None without an owner. Raise `CodecError` for an invalid one."""
        known = self._targets.get(name, _NO_TARGETS).get
        return [(type(key) is str and known(key)) or self._target(name, key) for key in keys]

    def _target(self, name: str, key: Key) -> Target | None:
        owners, encoded = self.routes.owners, encode_key(key)
        if len(encoded) > self._key_bytes_max:
            check_key(encoded, self._key_bytes_max)
        spot = locate_in_cluster(name, encoded)[2]
        partition = partition_of(spot, len(owners))
        if (address := owners[partition]) is None:
            return None
        lane, size = (address, name, len(owners)), ITEM_BYTES + len(encoded)
        if type(key) is not str:
            return lane, partition, (encoded,), size, spot & READ_MASK
        self._targets_bytes += (kept := ITEM_BYTES + memory_of(key))
        if self._targets_bytes > TARGETS_BYTES_MAX:
            self._targets, self._targets_bytes = {}, kept
        target = lane, partition, key, size, spot & READ_MASK
        self._targets.setdefault(name, {})[key] = target
        return target

    def split(self, at: At) -> list[At]:
        """Return the narrowed parts that together reach the keys of a part."""
        name, part, spot = at
        shard = spot >> SHARD_SHIFT
        if (slot := database_slot(name)) is not None:
            partition = partition_of(slot << SLOT_SHIFT, len(self.routes.owners))
            return [(name, encode((self.routes.epoch, [partition])), spot)]
        if (scopes := self._splits.get((part, shard))) is None:
            if len(self._splits) > SPLITS_MAX:
                self._splits = {}
            scopes = self._splits[part, shard] = self._scopes(part, shard)
        return [(name, scope, spot) for scope in scopes]

    def _scopes(self, part: bytes, shard: int) -> list[bytes]:
        owners, count = self.routes.owners, len(self.routes.owners)
        first, last = (
            partition_of(spot, count)
            for spot in (shard << SHARD_SHIFT, (shard + 1 << SHARD_SHIFT) - 1)
        )
        found: dict[Address | None, list[int]] = {}
        for partition in range(first, last + 1):
            if not part or partition in scope_of(part):
                found.setdefault(owners[partition], []).append(partition)
        return [encode((self.routes.epoch, partitions)) for partitions in found.values()]


def is_narrowed(at: At) -> bool:
    """Return whether an address is that of a narrowed part. No key or name begins like this pair."""
    return at[1][:1] == b"\x92"
