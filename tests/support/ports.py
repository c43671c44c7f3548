"""Finds ports for the servers that tests start.

The kernel may give a port of its ephemeral range to any socket at any time. A test that keeps such a number
for later can meet the member of another test there. The ports of this module lie below that range, and all
processes of a user take them in turn.
"""

from __future__ import annotations

import getpass
import re
import socket
import tempfile
import zlib
from functools import cache
from pathlib import Path
from typing import Final

PORTS: Final = range(12_000, 22_000)

BUS_OFFSET: Final = 10_000
"""A server of a Redis cluster also listens this far above its port."""

TURNS: Final = Path(tempfile.gettempdir(), f"cachegrid-ports-{getpass.getuser()}")
"""This file grows by one byte for each port that was taken. An append is atomic, so it needs no lock."""


def free_port(host: str = "127.0.0.1") -> int:
    """Return a port of `host` that is free for both TCP and UDP, because a member binds both."""
    return free_ports(1, host)[0]


def free_ports(count: int, host: str = "127.0.0.1") -> range:
    """Return `count` consecutive ports of `host` that are free for both TCP and UDP."""
    for _ in PORTS:
        with TURNS.open("ab", buffering=0) as turns:
            turns.write(bytes(count))
            # Runs with different temporary folders begin at different ports.
            first = (zlib.crc32(bytes(TURNS)) + turns.tell() - count) % len(PORTS)
        ports = PORTS[first : first + count]
        if len(ports) == count and all(_is_free(host, port) for port in ports):
            return ports
    raise OSError(f"{host} has no {count} free ports from {PORTS[0]} to {PORTS[-1]}")


@cache
def host_address(folder: Path | str) -> str:
    """Return a value of `advertise` for the siblings in `folder`. With it, each of them runs a member."""
    return f"127.0.0.1:{free_port()}"


def _is_free(host: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with (
        socket.socket(family) as tcp,
        socket.socket(family, socket.SOCK_DGRAM) as udp,
        socket.socket(family) as bus,
    ):
        try:
            tcp.bind((host, port))
            udp.bind((host, port))
            bus.bind((host, port + BUS_OFFSET))
        except OSError:
            return False
        return True


def without_strangers(log: str) -> str:
    """Return a program's log without the handshakes that a member of another test has caused.

    A member listens on an ephemeral port, and its cluster keeps dialling that port after its end. If a member
    of a concurrent test gets the same port, both sides log that they have rejected each other.
    """
    return re.sub(r"(?m)^rpc\.refused .* differs.*\n", "", log)
