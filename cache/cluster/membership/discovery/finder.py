"""Combines a node's configured peers with those that its discovery finds."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from cache.cluster.config import ClusterConfig
from cache.cluster.config.discovery import Discovery, Presence, checked
from cache.cluster.ids import Address
from cache.cluster.membership.discovery.hosts import name_of
from cache.cluster.membership.discovery.listing import CONFIRMED, Listing, SourceLog
from cache.cluster.net.names import Resolver, is_name
from cache.errors import CacheError
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.logs import GuardedLogger
from cache.runtime.metrics import Metrics

logger = GuardedLogger(__name__)

FIND_TIMEOUT: Final = 5.0
"""Seconds for one call of `Presence.find`."""

ERROR_LENGTH_MAX: Final = 300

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
    """The peers of one node: `config.peers`, and what `config.discovery` finds."""

    has_dns = False
    """Whether `find` looks up host names; see `Environment.has_dns`."""

    def __init__(self, config: ClusterConfig, metrics: Metrics) -> None:
        self._peers = config.peers
        discovery = config.discovery or StaticPeers()
        assert isinstance(discovery, Discovery), "ClusterConfig has checked it"
        self._presence = discovery.presence()
        self._failures = metrics.counter("discovery.failures")
        self._found: tuple[Address, ...] = ()
        self._is_failing = False
        self._name = config.name
        self._log = SourceLog(2 * config.gossip.rejoin_interval + FIND_TIMEOUT, CONFIRMED)
        self.contacts: tuple[Address, ...] = ()
        """Further peers, which this node learnt of while it waited for approval."""
        self.resolver = Resolver(self._presence.route)
        """Resolves the names of peers, for this node and its transport."""

    @property
    def is_constant(self) -> bool:
        """Whether `find` always returns the same addresses. Valid after its first call."""
        has_names = any(map(is_name, (*self._peers, *self._found)))
        return self._presence.is_constant and not has_names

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
        return list(dict.fromkeys((*self._peers, *self._found, *self.contacts)))

    def listing(self, own: Collection[Address]) -> Listing:
        """Return what `peers` and the source name now. `own` are the addresses known to be this node's."""
        listing, peers = Listing(), (*self._peers, *self._found)
        if not self._presence.is_constant:
            listing, peers = self._log.listing(asyncio.get_running_loop().time()), self._peers
        peers, answer = self._expanded(peers), self._expanded(listing.answer)
        # A host's member is named after its entry, at which it need not reach itself.
        mine = (one for one in (*peers, *answer) if one in own or name_of(one) == self._name)
        return replace(listing, peers=peers, answer=answer, own=tuple(dict.fromkeys(mine)))

    def _expanded(self, listed: Sequence[Address]) -> tuple[Address, ...]:
        expand = self.resolver.last_expansion if self.has_dns else lambda one: [one]
        return tuple(dict.fromkeys(address for one in listed for address in expand(one)))

    async def _query(self) -> None:
        now = asyncio.get_running_loop().time
        asked_at = now()
        try:
            async with time_limit(FIND_TIMEOUT):
                self._found = tuple(checked("the source", await self._presence.find())[:PEERS_MAX])
            self._log.note_answer(self._found, asked_at, now())
            self._is_failing = False
        except Exception as error:  # An application's own class may raise anything.
            self._log.note_failure(f"{type(error).__name__}: {error}"[:ERROR_LENGTH_MAX])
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

    async def withdraw(self) -> None:
        """Deregister the node. Errors are only logged, because the shutdown must go on."""
        try:
            await self._presence.withdraw()
        except Exception:  # An application's own class may raise anything.
            self._failures.add()
            logger.warning("discovery.not_withdrawn presence=%r", self._presence, exc_info=True)
