"""Combines a node's configured peers with those that its discovery finds."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cache.asyncio_cleanup import time_limit
from cache.cluster.config import ClusterConfig
from cache.cluster.discovery.base import Discovery, Presence
from cache.cluster.discovery.standbys import Standbys
from cache.cluster.ids import Address
from cache.cluster.transport.base import StreamPaths
from cache.cluster.transport.names import Resolver, is_name
from cache.errors import CacheError, ConfigError
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

FIND_TIMEOUT: Final = 5.0
"""Seconds for one call of `Presence.find`."""

PEERS_MAX: Final = 1024
"""Maximum addresses used from one result. The node tries every non-member among them in each round."""


@dataclass(frozen=True, slots=True)
class StaticPeers(Discovery, Presence):
    """A discovery with a fixed list of addresses, like `ClusterConfig.peers`."""

    addresses: tuple[Address, ...] = ()
    """Addresses of some members, `host:port`."""

    @property
    def is_constant(self) -> bool:
        """True, because the list never changes."""
        return True

    def presence(self) -> Presence:
        """Return this object, which has no per-node state."""
        return self

    async def find(self) -> Sequence[Address]:
        """Return the list."""
        return self.addresses


class Finder:
    """The peers of one node: `config.peers`, what `config.discovery` finds, and `standbys`."""

    has_dns = False
    """Whether `find` looks up host names; see `Environment.has_dns`."""

    def __init__(
        self, config: ClusterConfig, metrics: Metrics, standbys: Standbys | None = None
    ) -> None:
        self._standbys = standbys
        self._peers = config.peers
        discovery = config.discovery or StaticPeers()
        assert isinstance(discovery, Discovery), "ClusterConfig has checked it"
        self._presence = discovery.presence()
        self._failures = metrics.counter("discovery.failures")
        self._found: tuple[Address, ...] = ()
        self._is_failing = False
        self.contacts: tuple[Address, ...] = ()
        """Further peers, which this node learnt of while it waited for approval."""
        self.resolver = Resolver(self._presence.route)
        """Resolves the names of peers, for this node and its transport."""

    @property
    def is_constant(self) -> bool:
        """Whether `find` always returns the same addresses. Valid after its first call."""
        has_names = any(map(is_name, (*self._peers, *self._found)))
        return self._presence.is_constant and self._standbys is None and not has_names

    @property
    def stream_paths(self) -> StreamPaths | None:
        """Unix sockets of the members on this host, or None."""
        return self._presence.stream_paths

    @property
    def dump_folders(self) -> Sequence[Path]:
        """See `Presence.dump_folders`."""
        return self._presence.dump_folders

    @property
    def host_member(self) -> ClusterConfig | None:
        """Settings of the member that represents this host, or None."""
        return self._presence.host_member

    def rescan(self) -> bool:
        """Read the siblings' files again; return False if no file descriptor was free for that."""
        try:
            return self._presence.rescan()
        except (OSError, ConfigError):
            return True  # Waiting would not help.

    def hold_starts(self, known: Collection[Address]) -> bool:
        """Keep other processes of this host from starting; see `Presence.hold_starts`.

        An error counts as False, because it must not prevent the dump.
        """
        try:
            return self._presence.hold_starts(known)
        except (OSError, ConfigError) as error:
            logger.debug("discovery.starts_not_held presence=%r error=%r", self._presence, error)
            return False

    @property
    def log_folder(self) -> Path | None:
        """Folder for the consensus log that the processes of this host share, or None."""
        return self._presence.log_folder

    async def enter(self, config: ClusterConfig) -> ClusterConfig:
        """Prepare the discovery. Return `config` with the settings that it provides."""
        config = await self._presence.enter(config)
        self.resolver.assume(self._presence.remembered_addresses)
        return config

    async def listening(self, address: Address) -> None:
        """Notify the discovery that the node listens at `address`."""
        await self._presence.listening(address)

    async def find(self) -> list[Address]:
        """Return the peers known now, without repeats; never raises. A name of several hosts is expanded."""
        peers = await self.find_unexpanded()
        return await self.resolver.expand(peers) if self.has_dns else peers

    async def find_unexpanded(self) -> list[Address]:
        """Return the peers as they are listed. One name may stand for several hosts."""
        if self._presence.is_constant:
            self._found = tuple(await self._presence.find())
        else:
            await self._query()
        standbys = () if self._standbys is None else self._standbys.find()
        return list(dict.fromkeys((*self._peers, *self._found, *standbys, *self.contacts)))

    async def _query(self) -> None:
        try:
            async with time_limit(FIND_TIMEOUT):
                self._found = tuple(await self._presence.find())[:PEERS_MAX]
            self._is_failing = False
        except Exception as error:  # An application's own class may raise anything.
            self._failures.add()
            # Warn once per outage, not in every round.
            level = logging.DEBUG if self._is_failing else logging.WARNING
            expected = isinstance(error, (CacheError, OSError))  # A TimeoutError is one, too.
            logger.log(
                level,
                "discovery.failed presence=%r error=%r",
                self._presence,
                error,
                exc_info=not expected,
            )
            self._is_failing = True

    async def announce(self) -> None:
        """Notify the discovery that the node is in the cluster."""
        await self._presence.announce()

    def announce_dump(self) -> None:
        """Notify the discovery that the node has created a dump."""
        self._presence.announce_dump()

    async def withdraw(self) -> None:
        """Deregister the node. Errors are only logged, because the shutdown must go on."""
        if self._standbys is not None:
            self._standbys.withdraw()
        try:
            await self._presence.withdraw()
        except Exception:  # An application's own class may raise anything.
            self._failures.add()
            logger.warning("discovery.not_withdrawn presence=%r", self._presence, exc_info=True)
