"""Makes the `Node` of an opening. Most programs use only maps, and never load its modules."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cache.cluster.hosting.host import Host
    from cache.cluster.hosting.worker import HostWorker
    from cache.cluster.node import Node

# ruff: noqa: PLC0415


def node_of_host(host: Host) -> Node:
    """Return the node that stands for a host without `peers`."""
    from cache.cluster.hosting.host_part import HostPart
    from cache.cluster.node import Node

    return Node(part=HostPart(host))


def node_of_worker(worker: HostWorker) -> Node:
    """Return the node that stands for the member of a worker's host."""
    from cache.cluster.hosting.worker_part import WorkerPart
    from cache.cluster.node import Node

    return Node(part=WorkerPart(worker))
