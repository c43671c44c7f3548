"""The real world as an `Environment`: system clock, system entropy, real sockets and folders."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from random import Random, SystemRandom
from typing import TYPE_CHECKING

from cache.cluster.config import TlsConfig
from cache.cluster.discovery.siblings import clock_origin
from cache.cluster.environment import Environment
from cache.cluster.transport.names import Resolver
from cache.cluster.transport.sockets import SocketTransport
from cache.runtime.clock import SystemClock
from cache.runtime.metrics import Metrics

if TYPE_CHECKING:
    from cache.cluster.storage.base import Identity, Storage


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
        clock_origin=clock_origin(),
        seed=_entropy,
        transport=partial(
            SocketTransport, tls=tls, metrics=metrics, ports=ports, resolver=resolver
        ),
        storage=_storage,
        kept_name=_kept_name,
        has_folders=True,
        has_dns=True,
        pid=os.getpid,
    )


# These imports are deferred, so that a node without a `data_dir` does not load SQLite.


def _storage(data_dir: str, identity: Identity) -> Storage:
    from cache.cluster.storage.sqlite import SqliteStorage  # noqa: PLC0415  see above

    return SqliteStorage(data_dir, identity)


def _kept_name(data_dir: str, proposed: str) -> str:
    from cache.cluster.data_dir import kept_name  # noqa: PLC0415  see above

    return kept_name(data_dir, proposed)


def _entropy(name: str) -> Random:
    """Return a random stream. That for handshakes is secure, because peers see its output."""
    return SystemRandom() if name == "rpc" else Random()
