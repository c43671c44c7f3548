"""The discovery interface: how a node finds its peers, and how they find it.

A `Discovery` is a setting. It opens nothing, and any number of nodes may share it. `presence()` returns the
state of one node, which calls its methods in this order:

    enter -> listening -> find … find -> announce -> find … find -> withdraw

The node calls `find` for as long as it runs, so it reaches peers that appear later, and splits heal. A
read-only source (a file, a DNS name) implements only `find`. A registry (a directory, etcd) also announces
and withdraws. It may use `enter` to let only one node at a time join or form a cluster.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Protocol, runtime_checkable

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.transport.base import StreamPaths


class Presence(ABC):
    """One node's use of a discovery, from its start to its shutdown."""

    @property
    def is_constant(self) -> bool:
        """Whether `find` always returns the same addresses, so that one call is enough."""
        return False

    @property
    def stream_paths(self) -> StreamPaths | None:
        """Unix sockets on which the members of this host also accept streams, or None."""
        return None

    def route(self, address: Address) -> Address:
        """Return the address at which this node reaches an advertised one. Never raises."""
        return address

    @property
    def dump_folders(self) -> Sequence[Path]:
        """Folders with the dumps of all processes of this application on this host, if it has any.

        A member writes to the first, and loads from all. Available after `enter`.
        """
        return ()

    @property
    def host_member(self) -> ClusterConfig | None:
        """Settings of the member that represents this host, or None. Available after `enter`.

        One process at a time runs that member. It has a fixed port and name, so other hosts find this host
        whichever of its processes are running.
        """
        return None

    def running(self) -> dict[Address, int]:
        """Return this host's running or paused members, each with the version of its last `record_table`."""
        return {}

    def rescan(self) -> bool:
        """Update the result of `running`; return False if no file descriptor was free for that."""
        return True

    def record_table(self, version: int) -> None:  # noqa: B027  (optional)
        """Called when the node begins to use a partition table. Must not raise."""

    def mark_replaced(self, versions: Mapping[Address, int]) -> None:  # noqa: B027  (optional)
        """Omit these paused members from every `find` on this host, until they resume. Must not raise.

        Args:
            versions: a part of the result of `running`.
        """

    def hold_starts(self, known: Collection[Address]) -> bool:
        """Keep other processes of this host from starting until `withdraw`.

        Returns:
            False if it is too late: a process is starting, or has started and is not in `known`.
        """
        return True

    @property
    def log_folder(self) -> Path | None:
        """Private folder for the log of consistent structures that the processes of this host share.

        Unlike `dump_folders`, it depends on neither the network namespace nor the protocol version. It
        therefore stays the same across a reboot and during a rolling upgrade.
        """
        return None

    @property
    def remembered_addresses(self) -> Mapping[str, list[str]]:
        """The last known IP addresses of the names in `peers`. Valid after `enter`."""
        return {}

    async def enter(self, config: ClusterConfig) -> ClusterConfig:
        """Prepare before the node listens. Return `config` with the settings that this source provides.

        Raises:
            ConfigError: the source is unusable. The node does not start.
        """
        return config

    async def listening(self, address: Address) -> None:  # noqa: B027  (optional)
        """Called when the node listens at `address`, before it looks for the cluster."""

    @abstractmethod
    async def find(self) -> Sequence[Address]:
        """Return the currently known addresses of members, which may include this node's.

        If this method raises, the node logs and counts the error and uses the previous result.
        """

    async def announce(self) -> None:  # noqa: B027  (optional)
        """Called when the node is in the cluster, so that others may join through it."""

    def announce_dump(self) -> None:  # noqa: B027  (optional)
        """Called when the node has created a dump in the first of the `dump_folders`. Must not raise."""

    async def withdraw(self) -> None:  # noqa: B027  (optional)
        """Deregister the node. Called before it leaves, and whenever its start fails. Idempotent."""


@runtime_checkable
class Discovery(Protocol):
    """A source of the addresses of a cluster's members."""

    def presence(self) -> Presence:
        """Return the state for one node, without opening files or connections."""
        ...
