"""Resolves the host names in a list of peers. One name may stand for many hosts."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cache.asyncio_cleanup import time_limit
from cache.cluster.ids import Address, format_address, parse_address
from cache.threads import resolve

LOOKUP_TIMEOUT: Final = 3.0
"""Seconds after which a name stays as it is until the next lookup."""


def is_name(peer: Address) -> bool:
    """Return whether the host of `peer` is not an IP address."""
    try:
        ipaddress.ip_address(peer.rpartition(":")[0].strip("[]"))
    except ValueError:
        return True
    return False


async def hosts_of(name: str) -> list[str]:
    """Return a name's addresses of one family, preferring IPv4.

    Raises:
        OSError: the name does not resolve.
    """
    found = await resolve(name)
    return list(dict.fromkeys(one for one in found if (":" in one) == (":" in found[0])))


async def expand_names(peers: Sequence[Address]) -> list[Address]:
    """Replace each name of several hosts with their addresses, because a connection reaches only one."""
    names = list(filter(is_name, peers))
    found = dict(zip(names, await asyncio.gather(*map(_expand, names)), strict=True))
    return list(dict.fromkeys(one for peer in peers for one in found.get(peer, [peer])))


async def _expand(peer: Address) -> list[Address]:
    with suppress(OSError, ValueError):  # The connection to the name reports these errors.
        name, port = parse_address(peer)
        async with time_limit(LOOKUP_TIMEOUT):
            if len(hosts := await hosts_of(name)) > 1:
                return [format_address(host, port) for host in hosts]
    return [peer]
