"""Finds another route for a link whose peer does not respond: a tunnel through a third member.

A firewall or a bad cable can separate two members that all others reach. Gossip routes around the fault, so
neither is declared dead. Links do the same, and the layers above see only one reconnection.

Routes compete by opening a new link, and the first complete handshake wins. The current route has a head
start, so a link that is only busy stays. A stalled peer completes no handshake, so its link stays too.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from random import Random
from typing import Final

from cache.cluster.ids import Address, parse_address
from cache.cluster.net.connection import ConnectionContext
from cache.cluster.net.link import CONNECT_TIMEOUT, Link
from cache.errors import ClosedError
from cache.runtime.logs import GuardedLogger
from cache.runtime.waiters import wait_for_event

logger = GuardedLogger(__name__)

HEAD_START: Final = 0.1
"""Seconds by which the current route starts before the others."""

RELAYS_AT_ONCE: Final = 3
"""Relays that one search chooses at random. Gossip uses as many for an indirect probe."""

PING_INTERVAL: Final = 0.5
"""Minimum seconds between two rounds of pings to the relays, because many searches may start at once."""

TUNNEL_ROUND_TRIPS: Final = 6
"""Round trips that a search adds to `CONNECT_TIMEOUT`, because a tunnel needs two handshakes."""

DIRECT_INTERVAL: Final = 2.0
"""Seconds between two attempts to replace a tunnel by a direct link."""


class Detours:
    """Replaces unresponsive links in `links`.

    Args:
        dial: starts a link to an address, through a relay or, with None, directly.
    """

    def __init__(
        self,
        context: ConnectionContext,
        links: dict[Address, Link],
        dial: Callable[[Address, Address | None], Link],
        rng: Random,
    ) -> None:
        self.members: Callable[[], Collection[Address]] = tuple
        """Returns the addresses of the other live members. Only they are relays and ends of tunnels."""
        self._context = context
        self._links = links
        self._dial = dial
        self._rng = rng
        self._searching: dict[Address, None] = {}
        self._pinged_at = -math.inf

    def search(self, link: Link) -> None:
        """Begin to look for another route to the peer of `link`, unless a search is running."""
        if link.address not in self._searching and self._relays(link.address):
            self._searching[link.address] = None
            self._context.scope.spawn_if_open(self._search(link), name="rpc.search")

    async def _search(self, link: Link) -> None:
        to = link.address
        rivals: list[Link] = []
        try:
            if link.is_open:
                rivals.append(self._dial(to, link.relay))
            self._ping_relays(to)
            winner = await _first_open(rivals, HEAD_START)
            if winner is None and self._needs_route(to) and (relays := self._relays(to)):
                routes = [route for route in (None, *relays) if route != link.relay]
                rivals += [self._dial(to, route) for route in routes]
                winner = await _first_open(rivals, CONNECT_TIMEOUT)
                if winner is None:
                    slowest = max(rival.round_trip for rival in rivals)
                    winner = await _first_open(rivals, TUNNEL_ROUND_TRIPS * slowest)
            is_new = winner is not None and (winner.relay != link.relay or link.ended)
            if winner is not None and is_new and self._needs_route(to):
                await self._adopt(winner)
        except ClosedError:
            pass
        finally:
            del self._searching[to]
            self._discard(rivals)

    async def _return_to_direct(self, tunnel: Link) -> None:
        """Replace a tunnel as soon as a direct link opens about as fast as the tunnel did."""
        await asyncio.sleep(DIRECT_INTERVAL)
        while tunnel.is_open:
            direct = self._dial(tunnel.address, None)
            try:
                if await _first_open([direct], HEAD_START + tunnel.opening_time) and tunnel.is_open:
                    await self._adopt(direct)
            finally:
                self._discard([direct])
            await asyncio.sleep(DIRECT_INTERVAL)

    async def _adopt(self, new: Link) -> None:
        to = new.address
        old = self._links.get(to)
        if old is not None and old.is_open:
            # Callers learn of their failed calls in the next iteration of the event loop. The ended link
            # rejects calls until then. Otherwise a write could overtake an earlier one that was lost.
            old.abandon()
            self._links[to] = old
            await asyncio.sleep(0)
            del self._links[to]
        elif old is not None and old.ended:
            return  # Another link is being adopted.
        elif old is not None:
            old.hand_over(new)
        if new.is_open:
            self._links[to] = new
            logger.info("rpc.rerouted to=%s relay=%s", to, new.relay)
            if new.relay is not None:
                self._context.scope.spawn_if_open(self._return_to_direct(new), name="rpc.direct")

    def _discard(self, rivals: list[Link]) -> None:
        for rival in rivals:
            if self._links.get(rival.address) is not rival:
                rival.abandon()

    def _needs_route(self, to: Address) -> bool:
        link = self._links.get(to)
        return (link is None or link.is_unresponsive) and to in self.members()

    def _ping_relays(self, to: Address) -> None:
        """Ping the relays, unless a search tries them all. An idle link looks healthy even if it is cut."""
        now = self._context.clock.monotonic()
        others = [member for member in self.members() if member != to]
        if len(others) > RELAYS_AT_ONCE and now - self._pinged_at >= PING_INTERVAL:
            self._pinged_at = now
            for link in self._direct_links(others):
                link.ping()

    def _direct_links(self, addresses: list[Address]) -> list[Link]:
        """Return the open links that reach the members at `addresses` without a tunnel."""
        links = (self._links[address] for address in addresses if address in self._links)
        return [
            link for link in links if link.relay is None and link.is_open and not link.is_elsewhere
        ]

    def _relays(self, to: Address) -> list[Address]:
        """Choose relays at random. Prefer those that respond directly, and spread them over hosts.

        The choice includes the relay that responded last, because the caller may reach no other.
        """
        members = self.members()
        if to not in members:
            return []
        others = [member for member in members if member != to]
        self._rng.shuffle(others)
        one_per_host = {parse_address(other)[0]: other for other in others}

        def rank(relay: Address) -> tuple[bool, bool]:
            link = self._links.get(relay)
            is_doubtful = link is not None and (link.is_unresponsive or link.relay is not None)
            return is_doubtful, one_per_host[parse_address(relay)[0]] != relay

        chosen = sorted(others, key=rank)[:RELAYS_AT_ONCE]
        latest = max(self._direct_links(others), key=lambda link: link.confirmed_at, default=None)
        if latest is not None and latest.address not in chosen:
            chosen.append(latest.address)
        return chosen


async def _first_open(links: list[Link], timeout: float) -> Link | None:
    """Return the first link that reaches its member. If all fail, wait out `timeout` to pace attempts."""
    opened = asyncio.Event()
    for link in links:
        link.on_open = opened.set
    await wait_for_event(opened, timeout)
    return next((link for link in links if link.is_open and not link.is_elsewhere), None)
