"""A node's access to the outside world: clock, randomness, network and storage.

A node uses these only through its `Environment`, so the simulator can run it unchanged. Siblings and
their shared log use the host's files directly.
`system_environment()` in `system.py` provides the real ones.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from cache.cluster.ids import Address
from cache.cluster.net.transport import Transport
from cache.runtime.clock import Clock


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """The outside world, as one node sees it."""

    clock: Clock
    """Monotonic and wall time."""

    seed: Callable[[str], Random]
    """Return the random stream of that name; each name is an independent stream of this node."""

    transport: Callable[[Address], Transport]
    """Make the transport that will listen on the given bind address."""

    storage: Callable[[str, Any], Any] | None = None
    """Without folders: return the unopened `Storage` in a `data_dir`, for an `Identity`."""

    kept_name: Callable[[str, str], str] | None = None
    """Without folders: return the name stored in a `data_dir`, storing the given one if there is none."""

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
