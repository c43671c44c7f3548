"""Starts the demo's nodes, polls their state, and waits for conditions on it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from cache.cli.demo.processes import NodeProcess, ProcessGroup
from cache.cli.demo.view import NodeRow, View
from cache.cluster.client.client import ClusterClient
from cache.cluster.inspection import UNFINISHED
from cache.errors import CacheError
from cache.runtime.clock import Clock

POLL_INTERVAL: Final = 0.02
"""Seconds between polls, which is the resolution of every measured time."""

WAIT_TIMEOUT: Final = 90.0
"""Seconds until a wait fails; far longer than any expected wait."""


class DemoError(Exception):
    """The cluster did not reach the state that the demo expects."""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The state that one node reported at one instant."""

    name: str
    at: float
    status: dict[str, Any]  # Any: MessagePack values, see `cache.cluster.inspection`
    members: list[dict[str, Any]]  # Any: MessagePack values
    rows: list[tuple[int, list[str], list[str]]]
    """The partition table: epoch, complete replicas (owner first), replicas being filled."""

    def member_ids(self) -> list[str]:
        """Return the sorted ids of the members that the node sees."""
        return sorted(member["id"] for member in self.members)

    def owned_by(self, member: str) -> int:
        """Return how many partitions `member` owns in the node's table."""
        return sum(bool(replicas) and replicas[0] == member for _, replicas, _ in self.rows)

    def mentions(self, member: str) -> bool:
        """Return whether the node's table lists `member`."""
        return any(member in replicas or member in joining for _, replicas, joining in self.rows)

    def describe(self) -> str:
        """Return one line for a time-out's message."""
        names = ", ".join(f"{m['name']}={m['state']}" for m in self.members)
        numbers = ", ".join(
            f"{name}={self.status[name]}" for name in ("table_id", "owned", *UNFINISHED)
        )
        return f"{self.name} sees {names}; {numbers}"


class DemoNode:
    """A node process and the client that talks to it."""

    def __init__(self, process: NodeProcess, client: ClusterClient) -> None:
        self.process = process
        self.client = client
        self.member = client.member(process.address)
        self.name = process.name
        self.id = process.id


class DemoCluster:
    """The nodes that run, in the order of their start."""

    def __init__(
        self, processes: ProcessGroup, *, cluster_name: str, secret: str, clock: Clock, view: View
    ) -> None:
        self.clock = clock
        self.nodes: list[DemoNode] = []
        self._processes = processes
        self._cluster_name = cluster_name
        self._secret = secret
        self._view = view
        self._gone: list[NodeRow] = []

    async def start_node(self, name: str) -> DemoNode:
        """Start a node that joins the running nodes."""
        process = await self._processes.start(name, [node.process.address for node in self.nodes])
        client = ClusterClient(
            [process.address], cluster_name=self._cluster_name, secret=self._secret
        )
        node = DemoNode(process, client)
        self.nodes.append(node)
        return node

    async def remove(self, node: DemoNode, state: str) -> None:
        """Remove a stopped node, and show it as `state` in the view."""
        self.nodes.remove(node)
        self._gone.append(NodeRow(node.name, node.process.address, node.process.pid, state))
        await node.client.close()

    async def look(self) -> list[NodeReport]:
        """Poll every node, and update the view."""
        reports = [await self._look_at(node) for node in self.nodes]
        rows = [_row(node, report) for node, report in zip(self.nodes, reports, strict=True)]
        self._view.show([*rows, *self._gone])
        return reports

    async def _look_at(self, node: DemoNode) -> NodeReport:
        status = await node.member.inspect("status")
        members = await node.member.inspect("members")
        table = await node.member.inspect("table")
        return NodeReport(node.name, self.clock.monotonic(), status, members, table["rows"])

    async def until(self, what: str, check: Callable[[Sequence[NodeReport]], bool]) -> float:
        """Wait until `check` accepts the nodes' reports; return the instant of that poll.

        Raises:
            DemoError: `WAIT_TIMEOUT` passed. The message includes each node's last report.
        """
        deadline = self.clock.monotonic() + WAIT_TIMEOUT
        said = "nothing yet"
        while self.clock.monotonic() < deadline:
            try:
                reports = await self.look()
            except CacheError as error:
                said = f"{type(error).__name__}: {error}"
            else:
                if check(reports):
                    return max(report.at for report in reports)
                said = "\n  ".join(report.describe() for report in reports)
            await asyncio.sleep(POLL_INTERVAL)
        logs = "\n  ".join(f"{n.name} logged: {n.process.log_tail()}" for n in self.nodes)
        raise DemoError(f"{what}: not within {WAIT_TIMEOUT:.0f} s\n  {said}\n  {logs}")

    async def close(self) -> None:
        """Close the clients. `ProcessGroup` stops the processes."""
        for node in self.nodes:
            await node.client.close()


def is_settled(reports: Sequence[NodeReport], ids: Sequence[str]) -> bool:
    """Return whether all nodes see exactly the members `ids`, and nothing is left to replicate or migrate."""
    return (
        len({report.status["table_id"]: None for report in reports}) == 1
        and all(report.member_ids() == sorted(ids) for report in reports)
        and all(report.status[name] == 0 for report in reports for name in UNFINISHED)
    )


def _row(node: DemoNode, report: NodeReport) -> NodeRow:
    status = report.status
    moving = f"{status['migrating']} moving" if status["migrating"] else "serving"
    return NodeRow(
        node.name,
        node.process.address,
        node.process.pid,
        "behind" if status["under_replicated"] and not status["migrating"] else moving,
        len(report.members),
        status["owned"],
        status["backups"],
        status["entries"],
        coordinator=status["coordinator"] == node.id,
    )
