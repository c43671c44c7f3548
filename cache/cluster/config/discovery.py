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
from typing import Protocol, cast, runtime_checkable

from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import check_address
from cache.cluster.ids import Address
from cache.errors import require


class Presence(ABC):
    """One node's use of a discovery, from its start to its shutdown."""

    @property
    def is_constant(self) -> bool:
        """Whether `find` always returns the same addresses, so that one call is enough."""
        return False

    def route(self, address: Address) -> Address:
        """Return the address at which this node reaches an advertised one. Never raises."""
        return address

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

        If this method raises or returns anything else, the node logs and counts the error, and uses the
        previous result while that is fresh.
        """

    async def announce(self) -> None:  # noqa: B027  (optional)
        """Called when the node is in the cluster, so that others may join through it."""

    async def withdraw(self) -> None:  # noqa: B027  (optional)
        """Deregister the node. Called before it leaves, and whenever its start fails. Idempotent."""


@runtime_checkable
class Discovery(Protocol):
    """A source of the addresses of a cluster's members."""

    def presence(self) -> Presence:
        """Return the state for one node, without opening files or connections."""
        ...


def checked(source: str, found: object) -> list[Address]:
    """Return a source's answer, or raise `ConfigError` unless it is a list of addresses."""
    is_list = isinstance(found, Collection) and not isinstance(found, (str, bytes))
    require(is_list, f"{source} returned", found, "must be a list of host:port")
    addresses = list(cast("Collection[Address]", found))
    for address in addresses:
        check_address(f"{source} returned", address, port_required=True)
    return addresses
