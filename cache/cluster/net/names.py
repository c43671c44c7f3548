"""Resolves host names for one node. A name may stand for many hosts, and DNS may be slow or down."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from cache.cluster.ids import Address, format_address, parse_address
from cache.runtime.logs import GuardedLogger
from cache.runtime.lookups import NAMES_MAX, STALE_SECONDS_MAX, is_ip_address, start_lookup

logger = GuardedLogger(__name__)

EXPANSION_PATIENCE: Final = 3.0
"""Seconds after the start of a lookup at which `expand` uses the previous answer, or else the bare name."""

DIAL_PATIENCE: Final = 0.5
"""Seconds after the start of a lookup at which `resolve` uses the previous answer, if there is one."""

FRESH_SECONDS: Final = 1.0
"""Age up to which a previous answer counts as current. A node dials its peers right after their lookup."""


class Answer(NamedTuple):
    """The IP addresses of a host, IPv4 first."""

    hosts: list[str]
    is_stale: bool = False
    """Whether they come from an earlier lookup, because the latest one has failed or is slow."""


class _Name:
    """A host name, its last answer, and its lookup in progress."""

    def __init__(self, host: str) -> None:
        self._host = host
        self.hosts: list[str] = []
        self._lookup: asyncio.Future[list[str]] | None = None
        self._started_at = self._answered_at = -math.inf
        self._is_failing = False
        self.is_unconfirmed = False
        """Whether `hosts` were only assumed, or the last lookup has failed."""

    async def resolve(self, patience: float, *, awaits_first: bool) -> Answer:
        """Return the lookup's answer, or the previous one if the lookup fails or outlasts `patience`."""
        now = asyncio.get_running_loop().time()
        if self._lookup is None:
            self._lookup, self._started_at = start_lookup(self._host), now
            self._lookup.add_done_callback(self._record)
        lookup, age = self._lookup, now - self._answered_at
        if not (has_answer := age < STALE_SECONDS_MAX):
            self.hosts = []
        timeout = None if awaits_first and not has_answer else self._started_at + patience - now
        await asyncio.wait([lookup], timeout=timeout)
        if has_answer and (not lookup.done() or lookup.exception()):
            return Answer(self.hosts, is_stale=age >= FRESH_SECONDS)
        return Answer(lookup.result() if lookup.done() else [])

    def assume(self, hosts: list[str]) -> None:
        """Use `hosts` as a stale answer."""
        self.hosts, self._answered_at = hosts, asyncio.get_running_loop().time() - FRESH_SECONDS
        self.is_unconfirmed = True

    def _record(self, lookup: asyncio.Future[list[str]]) -> None:
        error = lookup.exception()
        if error is None:
            self.hosts, self._answered_at = lookup.result(), lookup.get_loop().time()
        elif not self._is_failing:
            logger.info("transport.lookup_failed host=%s error=%s", self._host, error)
        self._lookup = None
        self._is_failing = self.is_unconfirmed = error is not None


class Resolver:
    """Shares lookups between callers, and serves stale answers while DNS fails."""

    prefers_ipv6: bool | None = None
    """The family on which this node listens. None for a client, which tries both."""

    def __init__(self, route: Callable[[Address], Address] = lambda address: address) -> None:
        self.route = route
        """Returns the address at which this node reaches an advertised one."""
        self._names: dict[str, _Name] = {}
        self._expanded: dict[Address, list[Address]] = {}

    async def resolve(self, host: str) -> Answer:
        """Return the addresses of a host. The lookup outlives a cancelled caller, so a retry can use it.

        Raises:
            OSError: the lookup failed, and there is no recent answer.
        """
        if is_ip_address(host):
            return Answer([host])
        return await self._name(host).resolve(DIAL_PATIENCE, awaits_first=True)

    def assume(self, addresses: Mapping[str, list[str]]) -> None:
        """Use this host's earlier answers for these names until a lookup succeeds."""
        for host, found in addresses.items():
            self._name(host).assume(found)

    def last_answer(self, host: str) -> list[str]:
        """Return the known addresses of a name, without a lookup."""
        return self._names[host].hosts if host in self._names else []

    def is_unconfirmed(self, address: Address) -> bool:
        """Return whether `address` relies on an earlier answer, which DNS does not confirm now."""
        name = self._names.get(self.certificate_name(address))
        return name is not None and name.is_unconfirmed

    def _name(self, host: str) -> _Name:
        if len(self._names) >= NAMES_MAX:
            self._names.clear()
            self._expanded.clear()
        return self._names.setdefault(host, _Name(host))

    async def expand(self, peers: Sequence[Address]) -> list[Address]:
        """Replace each name of several hosts with their addresses, because a connection reaches only one."""
        names = list(filter(is_name, peers))
        found = dict(zip(names, await asyncio.gather(*map(self._expand, names)), strict=True))
        return list(dict.fromkeys(one for peer in peers for one in found.get(peer, [peer])))

    async def _expand(self, peer: Address) -> list[Address]:
        with suppress(OSError):  # The connection to the name reports the error.
            await self._name(parse_address(peer)[0]).resolve(EXPANSION_PATIENCE, awaits_first=False)
            return self.last_expansion(peer)
        return [peer]

    def last_expansion(self, peer: Address) -> list[Address]:
        """Return the addresses of `peer` from the last lookup, or `peer` itself if it is a single host."""
        if is_name(peer):
            name, port = parse_address(peer)
            found = self._name(name).hosts
            hosts = of_one_family(found, prefers_ipv6=bool(self.prefers_ipv6))
            if len(hosts) > 1:
                hosts = found if self.prefers_ipv6 is None else hosts
                self._expanded[peer] = [format_address(host, port) for host in hosts]
                return self._expanded[peer]
        return [peer]

    def certificate_name(self, address: Address) -> str:
        """Return the host that a certificate at `address` must name. An expanded address keeps its name."""
        names = (name for name, addresses in self._expanded.items() if address in addresses)
        return parse_address(next(names, address))[0]


def is_name(peer: str) -> bool:
    """Return whether `peer` is a valid address whose host is not an IP address."""
    with suppress(ValueError):
        return not is_ip_address(parse_address(peer)[0])
    return False


def of_one_family(hosts: Sequence[str], *, prefers_ipv6: bool) -> list[str]:
    """Return the distinct addresses of one family, so that a dual-stack host counts once."""
    return list(dict.fromkeys([one for one in hosts if (":" in one) == prefers_ipv6] or hosts))
