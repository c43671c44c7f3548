"""The real world as an `Environment`: system clock, system entropy, real sockets and folders."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from random import Random, SystemRandom

from cache.cluster.config import TlsConfig
from cache.cluster.net.environment import Environment
from cache.cluster.net.names import Resolver
from cache.cluster.net.sockets import SocketTransport
from cache.runtime.clock import SystemClock
from cache.runtime.metrics import Metrics


def system_environment(
    *,
    tls: TlsConfig | None = None,
    metrics: Metrics | None = None,
    ports: Sequence[int] = (),
    resolver: Resolver | None = None,
) -> Environment:
    """Return the real environment. The arguments configure its `SocketTransport`."""
    return Environment(
        clock=SystemClock(),
        seed=_entropy,
        transport=partial(
            SocketTransport, tls=tls, metrics=metrics, ports=ports, resolver=resolver
        ),
        has_folders=True,
        has_dns=True,
        pid=os.getpid,
    )


def _entropy(name: str) -> Random:
    """Return a random stream. That for handshakes is secure, because peers see its output."""
    return SystemRandom() if name == "rpc" else Random()
