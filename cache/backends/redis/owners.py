"""`Owners` knows the primary of each bucket, and follows failovers.

A single server owns the only bucket. Otherwise *informants* name the owners: the servers of a cluster, or the
sentinels. An informant that fails, or has failed as an owner, is asked last.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cache.backends.redis.clients import Client
from cache.backends.redis.failures import failure_of
from cache.backends.redis.server import Command, RedisServer, Reply
from cache.backends.redis.target import RedisTarget, ServerAddress
from cache.errors import CacheError, ConfigError, RemoteProtocolError, UnavailableError
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

Table = tuple[ServerAddress | None, ...]
"""The owner of each bucket, or None if no server has its slot."""

SILENT_INFORMANTS_MAX: Final = 4
"""Silent informants that use up `operation_timeout`."""
CHECK_INTERVAL: Final = 1.0
"""Seconds after which a call asks a sentinel again. A replaced primary takes writes until it is told."""


class Owners:
    """The owners of a cache's buckets, and the connections to them.

    Args:
        client: makes the connections.
        target: the servers.
        slots: the hash slot of each bucket.
    """

    def __init__(self, client: Client, target: RedisTarget, slots: Sequence[int]) -> None:
        self._client = client
        self._target = target
        self._slots = slots
        is_fixed = not target.is_cluster and target.service is None
        self.table: Table | None = target.places if is_fixed else None
        """Each response of an informant replaces this object."""
        self._informants = [] if is_fixed else list(target.places)
        self._servers: dict[tuple[ServerAddress, bool], RedisServer] = {}
        self._asking = client.semaphore(1)
        self._check_at = math.inf
        self.is_closed = False

    def server(self, place: ServerAddress, *, is_informant: bool = False) -> RedisServer:
        """Return the connections to an address."""
        if (server := self._servers.get((place, is_informant))) is None:
            target, login = self._target, self._target.login
            if is_informant and not target.is_cluster:
                login = target.sentinel_login
            timeout = target.operation_timeout / (SILENT_INFORMANTS_MAX if is_informant else 1)
            server = RedisServer(self._client, place, target, login, timeout)
            server = self._servers.setdefault((place, is_informant), server)
        return server

    def doubt(self, place: ServerAddress) -> None:
        """Have the next call check the owners, because a call to `place` has failed or was given up."""
        self._ask_last(place)
        self._check_at = 0.0

    def learn_from(self, other: Owners) -> None:
        """Begin with the owners and informants that another client knows."""
        self.table, self._informants = other.table, other._informants

    def rank(self, place: ServerAddress | None) -> int:
        """Return a number that is highest for the server of a cluster that has failed last."""
        informants = self._informants
        return informants.index(place) if place in informants else 0

    def _ask_last(self, place: ServerAddress) -> None:
        self._informants = sorted(self._informants, key=lambda each: each == place)

    async def current(self, deadline: float, *, newer_than: Table | None = None) -> Table:
        """Return the owners. If no informant responds, the last known ones still count.

        Raises:
            UnavailableError, ConfigError, RemoteProtocolError: no informant has ever named them.
        """
        if self._informants and (self.table is None or self.table is newer_than):
            if await self._client.acquire(self._asking, deadline):
                try:
                    if self.table is None or self.table is newer_than:
                        await self._ask(self._informants, deadline)
                finally:
                    self._asking.release()
        elif self._informants and time.monotonic() >= self._check_at:
            # Silent sentinels must leave this call the time to reach a healthy primary.
            await self._ask(self._informants[: None if self._target.is_cluster else 1], deadline)
        if self.table is None:
            raise UnavailableError(f"{self._target}: no primary was named in time; nothing sent")
        return self.table

    async def _ask(self, informants: Sequence[ServerAddress], deadline: float) -> None:
        target, failures = self._target, []
        question: Command = ("CLUSTER", "SLOTS")
        if target.service is not None:
            question = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", target.service)
        patience = target.operation_timeout / SILENT_INFORMANTS_MAX
        for place in informants:
            if self.is_closed or (now := time.monotonic()) >= deadline:
                break
            self._check_at = now + patience + CHECK_INTERVAL  # Other calls go on meanwhile.
            self._ask_last(place)  # It stays there if it fails, or if the caller gives up.
            server = self.server(place, is_informant=True)
            (reply,) = await server.call([question], min(deadline, now + patience))
            try:
                table = self._parse(reply, place)
            except CacheError as error:
                failures.append(error)
            else:
                return await self._adopt(table, place)
        if self.table is None and failures:
            first = next((each for each in failures if isinstance(each, ConfigError)), failures[0])
            if isinstance(first, ConfigError | RemoteProtocolError):
                raise first
            raise UnavailableError(f"no server names a primary: {first}") from first
        return None

    def _parse(self, reply: Reply, sender: ServerAddress) -> Table:
        if isinstance(reply, Exception):
            raise failure_of(reply, str(sender))
        if reply is None:
            raise ConfigError(
                f"{sender}: this sentinel monitors no primary named {self._target.service!r}; "
                "`SENTINEL MASTERS` lists the names"
            )
        with suppress(AttributeError, TypeError, ValueError):
            if not self._target.is_cluster:
                host, port = reply
                return (place_of(host.decode(), int(port), sender),)
            ranges = [
                (int(first), int(last), place_of((host or b"").decode(), port, sender))
                for first, last, (host, port, *_), *_ in reply
            ]
            return tuple(
                next((place for first, last, place in ranges if first <= slot <= last), None)
                for slot in self._slots
            )
        raise RemoteProtocolError(f"{sender} sent a malformed list of primaries")

    async def _adopt(self, table: Table, informant: ServerAddress) -> None:
        owners = [place for place in dict.fromkeys(table) if place is not None]
        if self.table not in (None, table):
            logger.info("redis.primaries_changed primaries=%s", ",".join(map(str, owners)))
        self.table = table
        kept = {(place, False) for place in owners}
        known = [*self._target.places]
        if self._target.is_cluster:
            self._check_at = math.inf  # A cluster redirects.
            known += owners
        else:
            self._check_at = time.monotonic() + CHECK_INTERVAL
            kept.add((informant, True))
        order = dict.fromkeys((informant, *self._informants, *known))
        self._informants = [place for place in order if place in known]
        await self._close_all_but(kept)

    async def _close_all_but(self, kept: set[tuple[ServerAddress, bool]]) -> None:
        for key in self._servers.copy().keys() - kept:
            if (server := self._servers.pop(key, None)) is not None:
                await server.close()

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        self.is_closed = True
        await self._close_all_but(set())


def place_of(host: str, port: int, sender: ServerAddress) -> ServerAddress:
    """Return an address that `sender` has named. Raises `ValueError` for a bad port."""
    if port not in range(2**16):
        raise ValueError("the port is out of range")
    return ServerAddress(sender.host if host in ("", "?") else host, port)
