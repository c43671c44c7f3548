"""The steps of the demo, in order: form, write, crash, join, drain. Each records its measurements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from cache.cli.demo.checks import MAP, Reader, batches, count_replicas, read_everything
from cache.cli.demo.cluster import DemoCluster, NodeReport, is_settled
from cache.cli.demo.source import Record
from cache.cli.demo.summary import Summary
from cache.cli.demo.view import View
from cache.runtime.scope import Scope

REPLICAS: Final = 2
SIGKILL_EXIT: Final = -9
FAIR_SHARE_MIN: Final = 0.8
"""Fraction of an equal share of partitions that every member must own for the cluster to be balanced."""


@dataclass(frozen=True, slots=True)
class Demo:
    """The state that all steps share."""

    cluster: DemoCluster
    records: Mapping[str, Record]
    summary: Summary
    view: View

    def ids(self) -> list[str]:
        """Return the ids of the nodes that run."""
        return [node.id for node in self.cluster.nodes]

    def now(self) -> float:
        """Return the monotonic time."""
        return self.cluster.clock.monotonic()

    async def verify(self, step: str) -> None:
        """Read every key through every node, and count the replicas."""
        self.view.print_nodes()
        await read_everything(self.cluster, self.records, self.summary, self.view, step)
        await count_replicas(
            self.cluster, self.records, self.summary, self.view, step=step, replicas=REPLICAS
        )


async def form(demo: Demo) -> None:
    """Form a cluster of three processes."""
    demo.view.step("1. Three processes form a cluster by gossip")
    started_at = demo.now()
    for number in range(1, 4):
        node = await demo.cluster.start_node(f"node-{number}")
        demo.view.say(f"{node.name} serves at {node.process.address} (pid {node.process.pid})")
    ids = demo.ids()
    formed_at = await demo.cluster.until(
        "three members agree and share the partitions", lambda reports: is_settled(reports, ids)
    )
    demo.view.say(f"all three see the same members after {formed_at - started_at:.2f} s")
    demo.view.print_nodes()
    demo.summary.add("form", "three processes started and agreed", formed_at - started_at, "s")


async def write(demo: Demo) -> None:
    """Write the input through all nodes in turn, and read it back through each."""
    demo.view.step(f"2. {len(demo.records):,} keys are written, a batch through each node in turn")
    keys = list(demo.records)
    started_at = demo.now()
    with demo.view.progress("write", len(keys)) as advance:
        for number, batch in enumerate(batches(keys)):
            node = demo.cluster.nodes[number % len(demo.cluster.nodes)]
            items = {key: demo.records[key] for key in batch}
            await node.member.call(MAP, "set_many", items=items)
            advance(len(batch))
    seconds = demo.now() - started_at
    demo.view.say(
        f"written and acknowledged by {REPLICAS} replicas: {len(keys) / seconds:,.0f} keys/s"
    )
    demo.summary.add("write", "keys written", len(keys))
    demo.summary.add("write", "written and acknowledged by both replicas in", seconds, "s")
    await demo.cluster.look()
    await demo.verify("write")


async def crash(demo: Demo) -> None:
    """Kill the node that owns the most partitions, and wait until the others restore the replicas."""
    reports = await demo.cluster.look()
    owned = {node.name: reports[0].owned_by(node.id) for node in demo.cluster.nodes}
    victim = max(demo.cluster.nodes, key=lambda node: owned[node.name])
    demo.view.step(f"3. SIGKILL for {victim.name}, which owns {owned[victim.name]} partitions")
    survivors = [node for node in demo.cluster.nodes if node is not victim]
    reader = Reader(survivors, demo.records, demo.cluster.clock)
    scope = Scope("demo")
    scope.spawn(reader.run(), name="reader")
    try:
        killed_at = demo.now()
        victim.process.kill()
        code = await victim.process.wait_exit()
        demo.summary.require(
            code == SIGKILL_EXIT, f"{victim.name} ended with {code}, not by SIGKILL"
        )
        await demo.cluster.remove(victim, "killed")
        times = CrashTimes(victim.id, demo.ids())
        await demo.cluster.until("the replicas are restored", times.take)
    finally:
        await scope.close()
    _note_crash(demo, times, killed_at, owned[victim.name])
    _note_reader(demo, reader)
    await demo.verify("crash")


class CrashTimes:
    """Records when the survivors detect a crash, promote backups, and restore the replicas."""

    def __init__(self, victim: str, survivors: Sequence[str]) -> None:
        self._victim = victim
        self._survivors = survivors
        self.detected: dict[str, float] = {}
        self.promoted = 0.0
        self.restored = 0.0

    def take(self, reports: Sequence[NodeReport]) -> bool:
        """Process one poll; return whether the replicas are restored."""
        at = max(report.at for report in reports)
        for report in reports:
            if self._victim not in report.member_ids():
                self.detected.setdefault(report.name, report.at)
        owns_nothing = all(report.owned_by(self._victim) == 0 for report in reports)
        if owns_nothing and not self.promoted:
            self.promoted = at
        gone = not any(report.mentions(self._victim) for report in reports)
        if gone and is_settled(reports, self._survivors):
            self.restored = at
        return bool(self.restored)


def _note_crash(demo: Demo, times: CrashTimes, killed_at: float, owned: int) -> None:
    add = demo.summary.add
    add("crash", "partitions owned by the killed node", owned)
    for name, at in times.detected.items():
        demo.view.say(f"{name} declared it dead after {at - killed_at:.2f} s")
        add("crash", f"detected by {name} after", at - killed_at, "s")
    demo.view.say(f"every partition has a live owner after {times.promoted - killed_at:.2f} s")
    add("crash", "every partition has a live owner after", times.promoted - killed_at, "s")
    demo.view.say(
        f"{REPLICAS} replicas of everything again after {times.restored - killed_at:.2f} s"
    )
    add("crash", "all replicas restored after", times.restored - killed_at, "s")


def _note_reader(demo: Demo, reader: Reader) -> None:
    demo.view.say(
        f"{reader.count:,} reads during the crash: {reader.failed} failed, {len(reader.wrong)} wrong, "
        f"slowest {reader.slowest * 1000:,.0f} ms"
    )
    demo.summary.add("crash", "reads through the survivors during the crash", reader.count)
    demo.summary.add("crash", "of these failed", reader.failed)
    demo.summary.add("crash", "slowest of these", reader.slowest * 1000, "ms")
    demo.summary.lost.update(reader.wrong)
    demo.summary.require(reader.count > 0, "no read was made during the crash")


async def join(demo: Demo) -> None:
    """Start a fourth process, and wait until it owns its share of the partitions."""
    demo.view.step("4. A fourth process joins")
    started_at = demo.now()
    joiner = await demo.cluster.start_node("node-4")
    served_at = demo.now()
    demo.view.say(f"{joiner.name} serves after {served_at - started_at:.2f} s")
    ids = demo.ids()

    def in_balance(reports: Sequence[NodeReport]) -> bool:
        share = len(reports[0].rows) / len(ids)
        least = min(reports[0].owned_by(member) for member in ids)
        return is_settled(reports, ids) and least >= FAIR_SHARE_MIN * share

    balanced_at = await demo.cluster.until("the new member has its share", in_balance)
    reports = await demo.cluster.look()
    owned, partitions = reports[0].owned_by(joiner.id), len(reports[0].rows)
    demo.view.say(
        f"in balance after {balanced_at - started_at:.2f} s: it owns {owned} of {partitions} "
        f"partitions ({100 * owned / partitions:.1f} %)"
    )
    demo.summary.add("join", "process started and serving after", served_at - started_at, "s")
    demo.summary.add("join", "in balance after", balanced_at - started_at, "s")
    demo.summary.add("join", "share of the partitions it owns", 100 * owned / partitions, "%")
    await demo.verify("join")


async def drain(demo: Demo) -> None:
    """Drain the coordinator, and check the drain result."""
    reports = await demo.cluster.look()
    coordinator = reports[0].status["coordinator"]
    leaver = next(node for node in demo.cluster.nodes if node.id == coordinator)
    demo.view.step(f"5. {leaver.name}, the coordinator, leaves gracefully")
    receipt = await leaver.member.drain()
    receipt_at = demo.now()
    demo.view.say(
        f"drain result: complete={receipt['complete']}, {receipt['partitions']} partitions and "
        f"{receipt['keys']:,} keys migrated in {receipt['seconds']:.2f} s"
    )
    await demo.cluster.remove(leaver, "drained")
    ids = demo.ids()
    known_at = await demo.cluster.until(
        "the others know that it has left",
        lambda reports: all(leaver.id not in report.member_ids() for report in reports),
    )
    await demo.cluster.until(
        "the replicas are complete without it",
        lambda reports: (
            is_settled(reports, ids) and not any(s.mentions(leaver.id) for s in reports)
        ),
    )
    code = await leaver.process.wait_exit()
    add = demo.summary.add
    add("drain", "keys migrated", receipt["keys"])
    add("drain", "migrated in", receipt["seconds"], "s")
    add("drain", "all others saw it leave within", known_at - receipt_at, "s")
    demo.summary.require(receipt["complete"], f"the drain of {leaver.name} is not complete")
    demo.summary.require(code == 0, f"{leaver.name} exited with code {code} after its drain")
    await demo.verify("drain")
