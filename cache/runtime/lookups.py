"""Looks up host names without blocking the event loop, or the exit of the process.

Each lookup has a daemon thread. Python waits for an executor's threads at its exit, and then refuses work for
them. A silent name server would thus keep a member from dumping its entries.
"""

from __future__ import annotations

import asyncio
import functools
import ipaddress
import os
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from cache.runtime.threads import DaemonThreads

STALE_SECONDS_MAX: Final = 3600.0
"""Age at which an answer is no longer used, because the host may have been retired."""


NAMES_MAX: Final = 4096
"""Names whose lookups are kept. Membership updates can bring any names."""


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of `host`, IPv4 first, as users expect of "localhost".

    Pass these to asyncio, which would resolve a name in the default executor.

    Raises:
        OSError: the name is unknown or malformed.
    """
    return [str(ipaddress.ip_address(host))] if is_ip_address(host) else await start_lookup(host)


def is_ip_address(host: str) -> bool:
    """Return whether `host` is an IPv4 or IPv6 address, which needs no lookup."""
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return True
    return False


def start_lookup(host: str) -> asyncio.Future[list[str]]:
    """Return the future of a name's IP addresses, with the order and the errors of `resolve`.

    Concurrent callers share one lookup. Python 3.12 starts no thread during its exit. The previous lookup's
    result is then repeated, and only the first lookup of a name blocks.
    """
    latest = _latest_lookups(os.getpid())
    previous = latest.get(host)
    if previous is not None and not previous.done():
        return asyncio.wrap_future(previous)
    try:
        lookup = DaemonThreads("names").submit(_look_up, host)
    except RuntimeError:
        if previous is not None and not threading.main_thread().is_alive():
            return asyncio.wrap_future(previous)
        lookup = Future()
        try:
            lookup.set_result(_look_up(host))
        except Exception as error:  # noqa: BLE001  # The future raises it.
            lookup.set_exception(error)
    if len(latest) >= NAMES_MAX:
        latest.clear()
    latest[host] = lookup
    return asyncio.wrap_future(lookup)


@functools.lru_cache(maxsize=1)
def _latest_lookups(_process: int) -> dict[str, Future[list[str]]]:
    """Return this process's latest lookup of each name. A forked child inherits none of their threads."""
    return {}


def _look_up(host: str) -> list[str]:
    try:
        found = socket.getaddrinfo(host, None, 0, socket.SOCK_STREAM)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, f"{host!r} is not a valid host name") from None
    found.sort(key=lambda entry: entry[0] != socket.AF_INET)
    return [str(entry[4][0]) for entry in found]
