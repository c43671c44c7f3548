"""The Redis port of one host: the server of `cache.cluster.resp`, on the maps of the store.

A `resp:` map lies in one file, which the commands see as one partition. So every transaction is atomic.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Final

from cache.clock import SystemClock
from cache.cluster.ids import Address
from cache.cluster.resp.atomic import RESP_PROCESSORS
from cache.cluster.resp.client import Shared
from cache.cluster.resp.server import RespServer
from cache.cluster.transport.backlog import Backlog
from cache.entries import ABSENT, UNKNOWN, CacheStats
from cache.features.all_keys import BATCH_MAX, Scan
from cache.features.drivers import is_blocking
from cache.keys import Key
from cache.metrics import Metrics
from cache.ports.redis_channels import HostTopics
from cache.store.schema import MAP_SHIFT

if TYPE_CHECKING:
    from cache.backends.host import Host
    from cache.ports.roles import OpenPort

CURSORS: Final = 1 << MAP_SHIFT
"""A cursor is a place in the hash order of a map's keys, so any process can continue it."""


async def open_port(host: Host) -> OpenPort:
    """Serve Redis clients on `resp_bind`.

    Raises:
        OSError: the address is taken, or cannot be bound.
    """
    assert host.config.resp_bind is not None, "only such a host has this role"
    host.processors.functions.update(RESP_PROCESSORS)
    topics = HostTopics(host.backend)
    shared = Shared(
        config=host.config,
        clock=SystemClock(),
        metrics=Metrics(),
        map_of=lambda name: _Database(host, name),
        stats=host.node.stats,
        topics=topics,
        backlog=Backlog(host.config.limits),
        keyspace=_Keyspace(host),
    )
    server = RespServer(shared)
    return _Port(await server.start(Address(host.config.resp_bind)), server, topics)


@dataclass(frozen=True, slots=True)
class _Port:
    address: str
    server: RespServer
    topics: HostTopics

    async def close(self) -> None:
        try:
            await self.server.finish()
        finally:
            await self.server.close()
            await self.topics.close()


class _Database:
    """A map of the store as a `WholeDatabase`."""

    def __init__(self, host: Host, name: str) -> None:
        self.name = name
        self._map = of = host.map(name)
        self.get, self.get_many, self.exists, self.ttl = of.get, of.get_many, of.exists, of.ttl
        self.set, self.set_many, self.delete_many = of.set, of.set_many, of.delete_many
        self.scan, self.size, self.clear = of.scan, of.size, of.clear
        self.execute, self._execute_together = of.execute, of._execute_together

    @property
    def _counts(self) -> CacheStats:
        return self._map.stats()

    def read_here(self, key: Key, missing: object) -> object:
        value = self._map.read_here(key, ABSENT)
        return missing if value is UNKNOWN else value

    def partition_of(self, key: Key) -> int:
        return 0


class _Keyspace:
    """The store as a `Keyspace`."""

    def __init__(self, host: Host) -> None:
        self.is_replicated = False
        self._backend = host.backend

    def memory_bytes_max(self) -> int:
        return self._backend.store.files.settings.limit

    async def page(self, name: str, cursor: int, count: int) -> tuple[int, list[bytes]]:
        (part,) = self._backend.parts(name)
        found: list[bytes] = []
        while cursor < CURSORS:
            limit = min(count - len(found), BATCH_MAX)
            keys, after = await self._backend.run(Scan(part, cursor, limit, b""))
            found += keys
            cursor = after or CURSORS
            if len(found) >= count:
                break
            await is_blocking()
        return cursor if cursor < CURSORS else 0, found

    def random_cursor(self, rng: Random) -> int:
        return rng.randrange(CURSORS)
