"""Finds ports for the servers that tests and benchmarks start."""

from __future__ import annotations

import socket


def free_port(host: str = "127.0.0.1", *, with_bus: bool = False) -> int:
    """Return a port of `host` that is free now for both TCP and UDP, because a member binds both.

    With `with_bus`, the TCP port 10,000 above is free too. A server of a Redis cluster needs it.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    while True:
        with (
            socket.socket(family) as tcp,
            socket.socket(family, socket.SOCK_DGRAM) as udp,
            socket.socket(family) as bus,
        ):
            tcp.bind((host, 0))
            port: int = tcp.getsockname()[1]
            try:
                udp.bind((host, port))
                if with_bus:
                    bus.bind((host, port + 10_000))
            except (OSError, OverflowError):
                continue
            return port
