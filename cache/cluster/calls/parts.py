"""The *narrowed* parts of a cluster: the partitions that one member owns in one shard. Pure."""

from __future__ import annotations

from typing import Final

from msgspec.msgpack import encode

from cache.cluster.calls.messages import Routes
from cache.cluster.ids import Address
from cache.store.addresses import SHARD_SHIFT, At, partition_of
from cache.store.member_rows import scope_of

SPLITS_MAX: Final = 4096


def is_narrowed(at: At) -> bool:
    """Return whether an address is that of a narrowed part. No key or name begins like this pair."""
    return at[1][:1] == b"\x92"


class Parts:
    """Splits parts by the routes of one table."""

    def __init__(self, routes: Routes) -> None:
        self.routes = routes
        self._known: dict[tuple[bytes, int], list[bytes]] = {}

    def split(self, at: At) -> list[At]:
        """Return the narrowed parts that together reach the keys of a part."""
        name, part, spot = at
        shard = spot >> SHARD_SHIFT
        if (scopes := self._known.get((part, shard))) is None:
            if len(self._known) > SPLITS_MAX:
                self._known = {}
            scopes = self._known[part, shard] = self._scopes(part, shard)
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
