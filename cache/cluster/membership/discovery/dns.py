"""Peers from DNS: the addresses or SRV targets of a name, polled while the node runs.

Pods behind a Kubernetes *headless* service find each other this way. A name may be unknown at first, have any
number of records, and change. Nothing is cached here, so records live only as long as their TTL.

Addresses come from the system's resolver, which also knows the hosts file and other local sources. SRV
records and custom name servers need `dnspython`.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from cache.cluster.config.checks import check_address
from cache.cluster.config.discovery import Discovery, Presence
from cache.cluster.ids import Address, format_address, parse_address
from cache.errors import ConfigError, require
from cache.runtime.lookups import resolve
from cache.values.options import read_fields

if TYPE_CHECKING:
    from dns.asyncresolver import Resolver

TARGETS_MAX: Final = 128
"""Maximum number of SRV targets that are resolved."""

QUERY_TIMEOUT: Final = 3.0
"""Seconds for one DNS query. Below `FIND_TIMEOUT`, so that the log shows the real reason of a failure."""


class Lookup(Protocol):
    """A DNS client. The caller logs its exceptions."""

    async def addresses(self, name: str) -> Sequence[str]:
        """Return the IP addresses of a name (A and AAAA)."""
        ...

    async def services(self, name: str) -> Sequence[tuple[str, int]]:
        """Return host and port of each SRV record of a name."""
        ...


@dataclass(frozen=True, slots=True)
class DnsPeers(Discovery):
    """Finds members by a DNS name: `DnsPeers("cache.prod.svc.cluster.local", 7400)`."""

    name: str
    """The name to look up. With a `port`, its A and AAAA records are members; without one, its SRV records
    are, as in `_cache._tcp.cache.prod.svc.cluster.local`."""

    port: int | None = None
    """Port of all members, 1 to 65535. By default it comes from SRV records, which need the `dns` extra."""

    nameservers: tuple[str, ...] = ()
    """Name servers, `ip:port`, to query instead of the system's resolver. Needs the `dns` extra."""

    lookup: Lookup | None = None
    """A custom DNS client. The default uses the system's resolver and `dnspython`."""

    def __post_init__(self) -> None:
        read_fields(self, "DnsPeers ", apart=["port"])
        is_name = isinstance(self.name, str) and re.fullmatch(r"[\w.-]{1,253}", self.name)
        rule = "must be a DNS name, without a space or a port"
        require(bool(is_name), "DnsPeers name", self.name, rule)
        number = isinstance(self.port, int) and not isinstance(self.port, bool)
        is_port = self.port is None or (number and 1 <= self.port <= 65535)
        require(is_port, "DnsPeers port", self.port, "must be 1 to 65535, or None for SRV records")
        given = self.nameservers
        is_list = isinstance(given, tuple)
        require(is_list, "DnsPeers nameservers", given, "must be a list of ip:port")
        for server in given:
            check_address("DnsPeers nameservers", server, port_required=True)
        if self.lookup is None and (self.port is None or self.nameservers):
            _dnspython()  # Report a missing extra at construction.

    def presence(self) -> Presence:
        """Return the state for one node, without sending a query."""
        if self.lookup is not None:
            return _DnsPresence(self, self.lookup)
        return _DnsPresence(self, Servers(self.nameservers) if self.nameservers else System())


class _DnsPresence(Presence):
    """One node that looks up a name."""

    def __init__(self, settings: DnsPeers, lookup: Lookup) -> None:
        self._settings = settings
        self._lookup = lookup

    def __repr__(self) -> str:
        return f"<DnsPeers {self._settings.name}>"

    async def find(self) -> Sequence[Address]:
        """Return the addresses to which the name resolves now, in a stable order."""
        name, port = self._settings.name, self._settings.port
        if port is not None:
            return sorted(format_address(ip, port) for ip in await self._lookup.addresses(name))
        targets = sorted(await self._lookup.services(name))[:TARGETS_MAX]
        # Members are known by IP address. A host name would look like a further, absent peer.
        hosts = dict.fromkeys(host for host, _ in targets)
        lookups = (self._lookup.addresses(host) for host in hosts)
        responses = await asyncio.gather(*lookups, return_exceptions=True)
        found = dict(zip(hosts, responses, strict=True))
        if targets and all(isinstance(response, Exception) for response in responses):
            raise OSError(f"no target of {name} has an address: {responses[0]}")
        addresses = (
            format_address(ip, port)
            for host, port in targets
            if not isinstance(ips := found[host], BaseException)
            for ip in ips
        )
        return list(dict.fromkeys(addresses))


class System(Lookup):
    """The system's resolver; for SRV records, the name servers that the system has."""

    async def addresses(self, name: str) -> Sequence[str]:
        """Resolve in a thread."""
        try:
            return await resolve(name)
        except socket.gaierror as error:
            raise OSError(f"{name} cannot be looked up: {error}") from error

    async def services(self, name: str) -> Sequence[tuple[str, int]]:
        """Query the system's name servers for SRV records."""
        return await Servers(()).services(name)


class Servers(Lookup):
    """Queries name servers with `dnspython`. An empty list means the system's servers."""

    def __init__(self, nameservers: Sequence[str]) -> None:
        self._nameservers = nameservers

    async def addresses(self, name: str) -> Sequence[str]:
        """Query A and AAAA records. One kind is enough.

        Raises:
            OSError: the name has neither, or no server responds.
        """
        kinds = await asyncio.gather(
            self._query(name, "A"), self._query(name, "AAAA"), return_exceptions=True
        )
        found = [
            record.address
            for kind in kinds
            if not isinstance(kind, BaseException)
            for record in kind
        ]
        failures = [kind for kind in kinds if isinstance(kind, BaseException)]
        if not found and failures:
            raise failures[0]
        return found

    async def services(self, name: str) -> Sequence[tuple[str, int]]:
        """Query SRV records.

        Raises:
            OSError: the name has none, or no server responds.
        """
        return [(str(record.target), record.port) for record in await self._query(name, "SRV")]

    async def _query(self, name: str, kind: str) -> Sequence[Any]:  # Any: dnspython's records
        from dns.exception import DNSException  # noqa: PLC0415  # the extra

        try:
            response = await self._resolver().resolve(name, kind, lifetime=QUERY_TIMEOUT)
        except DNSException as error:
            raise OSError(f"{kind} records of {name}: {error}") from error
        return list(response)

    def _resolver(self) -> Resolver:
        """Return a new resolver without a cache, so that changes to resolv.conf take effect."""
        resolver = _dnspython()(configure=not self._nameservers)
        if self._nameservers:
            parsed = [parse_address(server) for server in self._nameservers]
            resolver.nameservers = [_nameserver(host, port) for host, port in parsed]
        return resolver


def _nameserver(host: str, port: int) -> Any:  # Any: dnspython's
    from dns.nameserver import Do53Nameserver  # noqa: PLC0415  # the extra

    return Do53Nameserver(host, port)


def _dnspython() -> type[Resolver]:
    try:
        from dns.asyncresolver import Resolver  # noqa: PLC0415  # the extra
    except ImportError:
        raise ConfigError(
            "DnsPeers: SRV records and `nameservers` need dnspython: pip install 'cachegrid[dns]'"
        ) from None
    return Resolver
