"""A node's access to the outside world: clock, randomness, network and storage.

A node uses these only through its `Environment`, so the simulator can run it unchanged. Sibling discovery,
the shared log and dumps are exceptions: they use the host's files directly.
`system_environment()` in `system.py` provides the real ones.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Any

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.transport.base import Transport
from cache.runtime.clock import Clock

if TYPE_CHECKING:
    from cache.cluster.storage.base import Identity, Storage


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """The outside world, as one node sees it."""

    clock: Clock
    """Monotonic and wall time."""

    clock_origin: str
    """Identifies the origin of the monotonic clock. Processes with the same one can compare its readings."""

    seed: Callable[[str], Random]
    """Return the random stream of that name; each name is an independent stream of this node."""

    transport: Callable[[Address], Transport]
    """Make the transport that will listen on the given bind address."""

    storage: Callable[[str, Identity], Storage]
    """Create the unopened store of a member in a `data_dir`."""

    kept_name: Callable[[str, str], str]
    """Return the name stored in a `data_dir`, storing the given one if there is none."""

    has_folders: bool = False
    """Whether a `data_dir` is a real folder that can hold other files."""

    has_dns: bool = False
    """Whether host names may be looked up. A lookup takes real time, so a seed could not replay it."""

    kept: Callable[[str], dict[str, Any]] | None = None
    """Without folders: return the objects that stand for the files of a store in a `data_dir`."""

    flushed: Callable[[str], dict[str, bytes]] | None = None
    """Without folders: return the bytes of the flushed files in a `data_dir`, by path."""

    pid: Callable[[], int | None] = lambda: None
    """Return the id of this process. A simulated one has none."""


def member_name(config: ClusterConfig, environment: Environment) -> str:
    """Return the name of a new node: the configured one, the one in its `data_dir`, or a random one.

    Raises:
        StorageError: the name in `data_dir` cannot be read or written.
    """
    if config.name is not None:
        return config.name
    drawn = f"node-{environment.seed('name').getrandbits(32):08x}"
    return drawn if config.data_dir is None else environment.kept_name(config.data_dir, drawn)


def store_of(config: ClusterConfig, environment: Environment, name: str) -> Storage | None:
    """Return the unopened durable store of a node, or None if it has no `data_dir`."""
    if config.data_dir is None:
        return None
    from cache.cluster.storage.base import Identity  # noqa: PLC0415  a node in memory needs none of it

    return environment.storage(config.data_dir, Identity(config.cluster_name, name))
