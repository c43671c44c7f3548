"""Finds this host in `peers`, for an application that runs several processes on each of several hosts.

All hosts have the same list, and each recognises itself by its own addresses. The entry gives the address and
the name of the host's member. Only a listed member votes.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from cache.cluster.config import ClusterConfig, ConsistentConfig
from cache.cluster.config.checks import is_loopback
from cache.cluster.ids import Address, format_address, parse_address
from cache.cluster.net.names import is_name, of_one_family
from cache.errors import ConfigError
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.logs import GuardedLogger
from cache.runtime.lookups import is_ip_address, resolve

logger = GuardedLogger(__name__)

HOST: Final = "host-"
"""Prefix of a host member's name and folder."""

WILDCARDS: Final = ("0.0.0.0", "::")  # noqa: S104  (compared, not bound)
DEFAULT_HOST: Final = parse_address(ClusterConfig().bind)[0]
RESOLVE_TIMEOUT: Final = 7.0  # glibc tries its second name server after 5 s.
"""Seconds for resolving all host names in `peers`."""

ROUTE_INTERVAL: Final = 2.0
"""Seconds between two searches for a route to another host. Each search logs the unresolved names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostIdentity:
    """The address and name by which other hosts know this one."""

    address: Address
    """Address of the host, with the port that all its processes share."""
    bind_host: str
    """The address to listen on: a wildcard where `address` is not one of this host's own (`docker -p`)."""
    name: str
    """Name of the host member. It stays when a name in `peers` gets another address."""
    is_listed: bool
    """Whether `peers` contains this host. A host that the others do not count must not vote."""


Resolved = Mapping[Address, Sequence[str]]
"""Entries of `peers`, each with the IP addresses to which it resolves now."""

Addresses = dict[str, list[str]]
"""The IP addresses of each host name."""


class NoRouteError(ConfigError):
    """This host cannot learn its address, because it has no route to any other host of `peers`."""


def _no_route(peers: Resolved) -> NoRouteError:
    return NoRouteError(
        f"peers={tuple(peers)!r}: this host reaches none of the others; their names are unknown, or the"
        " network is down. Start again when it is up, or name this host's address by advertise="
    )


def find_place(
    peers: Resolved,
    *,
    bind_host: str,
    is_own: Callable[[str], bool],
    source_for: Callable[[str], str | None],
) -> HostIdentity:
    """Return this host's place, whether or not `peers` lists it.

    Args:
        peers: all hosts, resolved.
        bind_host: this process's configured address. If `peers` contains it, it selects the entry.
        is_own: returns whether an IP address belongs to this host.
        source_for: returns this host's source address for a destination, or None if there is no route.

    Raises:
        ConfigError: several entries are this host.
        NoRouteError: no entry gives an address that other hosts can use, and this host reaches none of them.
    """
    known = [(host, peer) for peer, hosts in peers.items() for host in hosts]
    is_stated = bind_host not in (*WILDCARDS, DEFAULT_HOST)
    own = [one for one in known if one[0] == bind_host]
    if not own and not is_stated:
        own = [one for one in known if is_own(one[0])]
    if len(dict.fromkeys(peer for _, peer in own)) > 1:
        names = " and ".join(peer for _, peer in own)
        raise ConfigError(f"peers: {names} are all this host; say which one it is by advertise=")
    if own:
        host, entry = own[0]
        if is_loopback(host):
            host = _outer_address(host, entry, peers, source_for)
    else:
        found = ((bind_host if is_stated else source_for(host), peer) for host, peer in known)
        reached = next(((source, peer) for source, peer in found if source), None)
        if reached is None:
            raise _no_route(peers)
        host, entry = reached
    address = format_address(host, parse_address(entry)[1])
    is_single = bool(own) and len(peers[entry]) == 1
    return HostIdentity(
        address=address,
        bind_host=bind_host if bind_host in WILDCARDS else host,
        name=name_of(entry if is_single else address),
        is_listed=bool(own),
    )


def _outer_address(
    loopback: str, entry: Address, peers: Resolved, source_for: Callable[[str], str | None]
) -> str:
    """Return the address of a host whose `entry` resolves to loopback, as in Debian's /etc/hosts.

    Raises:
        NoRouteError: other hosts may exist, but none has a route. They could never connect to `loopback`.
    """
    own = [host for host in peers[entry] if is_loopback(host)]
    others = [host for hosts in peers.values() for host in hosts if host not in own]
    away = [host for host in others if not is_loopback(host)]
    if source := next(filter(None, map(source_for, away)), None):
        return source
    is_one_machine = len(away) < len(others) if others else len(peers) == 1
    if is_one_machine or is_loopback(parse_address(entry)[0]):
        return loopback
    raise _no_route(peers)


def name_of(address: str) -> str:
    """Return the name of the member that represents the host at `address`."""
    return HOST + re.sub(r"[^A-Za-z0-9.]+", "-", address).strip("-")


def majority_of(peers: Sequence[str]) -> int | None:
    """Return the size of a majority of `peers`, or None for a single name, which may be many hosts."""
    hosts = dict.fromkeys(peers)
    if len(hosts) == 1 and is_name(peers[0]):
        return None
    return len(hosts) // 2 + 1


async def place_of(
    config: ClusterConfig,
    has_host_folder: Callable[[str], bool] = lambda _: False,
    remembered: Addresses | None = None,
) -> HostIdentity | None:
    """Return this host's place according to `config`, or None if other hosts are not meant to reach it.

    Args:
        config: the settings of a process.
        has_host_folder: returns whether this host has a folder for the host member with the given name.
        remembered: the results of this host's earlier lookups. The call updates them.

    Raises:
        ConfigError: several `peers` are this host, or it has found no route within `join_timeout`.
    """
    stated = config.advertise or (config.bind if parse_address(config.bind)[1] else None)
    if stated is None and not config.peers:
        return None
    place = await _await_place(config, stated, {} if remembered is None else remembered)
    # A single name counts as shared, even while DNS lists only this host. But a host that has a Raft log
    # under that name keeps it, because the other hosts may have been removed from `peers`.
    may_be_shared = majority_of(config.peers) is None and config.consistent.expected_size > 1
    if may_be_shared and not has_host_folder(place.name):
        return replace(place, name=name_of(place.address))
    return place


async def _await_place(
    config: ClusterConfig, stated: Address | None, remembered: Addresses
) -> HostIdentity:
    """Find this host in `peers`. Wait up to `join_timeout` for DNS and the network, which may start late.

    A worker that starts during an outage of DNS uses `remembered`, so that its host keeps its name and vote.
    Current results go first, because another name's former address may now be this host's.
    """
    hosts = [parse_address(one)[0] for one in (*config.peers, stated) if one is not None]
    now = asyncio.get_running_loop().time
    deadline = now() + config.join_timeout
    while True:
        current = await _resolve_all(hosts)
        remembered.update(
            (host, found) for host, found in current.items() if not is_ip_address(host)
        )
        with suppress(NoRouteError):
            place = _place_by(current, config, stated)
            if place.is_listed and (stated is None or parse_address(stated)[0] in current):
                return place
        try:
            return _place_by(remembered | current, config, stated)
        except NoRouteError:
            if now() >= deadline:
                raise
        await asyncio.sleep(min(ROUTE_INTERVAL, deadline - now()))


def _place_by(addresses: Addresses, config: ClusterConfig, stated: Address | None) -> HostIdentity:
    """Return this host's place, given the addresses of each name. Raises the errors of `find_place`."""

    def hosts_of(address: Address, *, prefers_ipv6: bool = False) -> list[str]:
        return of_one_family(
            addresses.get(parse_address(address)[0], []), prefers_ipv6=prefers_ipv6
        )

    bind_host = parse_address(config.bind)[0]
    meant = [] if stated is None else hosts_of(stated)
    is_ipv6 = any(":" in one for one in meant)
    peers = {peer: hosts_of(peer, prefers_ipv6=is_ipv6) for peer in config.peers}
    if stated is None:
        return find_place(peers, bind_host=bind_host, is_own=is_own, source_for=source_for)
    # The name of a place at a configured address follows its entry, which outlasts an IP address.
    host, port = parse_address(stated)
    entries = [
        peer
        for peer, hosts in peers.items()
        if parse_address(peer)[1] == port and {*meant} & {*hosts}
    ]
    entry = next((peer for peer in entries if len(peers[peer]) == 1), stated)
    return HostIdentity(
        address=stated,
        bind_host=_bind_host(bind_host, host, is_ipv6=is_ipv6),
        name=name_of(stated if stated in peers else entry),
        is_listed=stated in peers or bool(entries),
    )


def _bind_host(configured: str, advertised: str, *, is_ipv6: bool) -> str:
    """Return the address to listen on: the configured one, the advertised one if local, or a wildcard."""
    if not is_loopback(configured):
        return configured
    if is_ip_address(advertised) and is_own(advertised):
        return advertised
    return configured if is_loopback(advertised) else WILDCARDS[is_ipv6]


def settings_of_host(config: ClusterConfig, place: HostIdentity, folder: Path) -> ClusterConfig:
    """Return the settings of a host's member: its address, a fixed name, its vote and a log on disk.

    Args:
        config: the settings of a worker.
        place: the member's address and name.
        folder: the folder of this host's consistent structures.
    """
    consistent = replace(config.consistent, votes=place.is_listed or not config.peers)
    majority = majority_of(config.peers) if config.peers else 1
    if majority is not None and consistent.expected_size == ConsistentConfig().expected_size:
        consistent = replace(consistent, expected_size=majority)
    return config.with_changes(
        bind=format_address(place.bind_host, parse_address(place.address)[1]),
        advertise=place.address,
        name=place.name,
        data_dir=str(folder / place.name),
        dump_dir=None,
        consistent=consistent,
    )


# -- addresses of this host ------------------------------------------------------------------------


def is_own(host: str) -> bool:
    """Return whether an IP address belongs to this host. Sends nothing.

    Binding proves nothing if `ip_nonlocal_bind` is set, so this also needs a route from the address to it.
    """
    try:
        with socket.socket(_family(host), socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
            probe.connect((host, probe.getsockname()[1]))
    except OSError:
        return False
    return True


def local_host_of(bind: Address) -> str:
    """Return the host at which a local process reaches a listener. It is loopback for a wildcard."""
    host = parse_address(bind)[0]
    return ("::1" if ":" in host else DEFAULT_HOST) if host in WILDCARDS else host


def source_for(host: str) -> str | None:
    """Return the address from which this host sends to another one, or None. Nothing is sent."""
    try:
        with socket.socket(_family(host), socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))  # Any port.
            source: str = probe.getsockname()[0]
    except OSError:
        return None
    return source


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


async def _resolve_all(hosts: Sequence[str]) -> Addresses:
    """Return the addresses of those `hosts` that resolve within `RESOLVE_TIMEOUT`."""
    found: Addresses = {}

    async def look_up(host: str) -> None:
        try:
            found[host] = await resolve(host)
        except OSError as error:
            logger.warning("siblings.unknown_peer host=%s error=%s", host, error)

    with suppress(TimeoutError):
        async with time_limit(RESOLVE_TIMEOUT), asyncio.TaskGroup() as tasks:
            for host in dict.fromkeys(hosts):
                tasks.create_task(look_up(host))
    return found


def host_link(log_link: Path) -> Path:
    """Return the link to the folder on which the host member runs. It is beside `Siblings.log_link`."""
    return log_link.with_suffix(".host-link")


def folder_in_use(folder: Path, link: Path) -> Path:
    """Return the folder to which `link` points, or `folder` if this host has used no log yet."""
    with suppress(OSError):
        return link.resolve(strict=True)
    return folder
