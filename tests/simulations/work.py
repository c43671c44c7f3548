"""Durable work under random faults: `python -m tests.simulations.work --seeds 100`.

Simulated workers share a real journal, or with `--cluster` a Raft group, which with `--hosts` they reach
through their hosts' members. They are killed, paused, replaced and all restarted at once, and so are those
members. The journal's disk fills up. The cluster is split, its clocks jump, and its disks
lose what was not flushed. The judge is a ledger outside the workers, into which every body writes.
"""

from __future__ import annotations

import argparse
import asyncio
import errno
import itertools
import logging
import tempfile
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from unittest import mock

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.config.raft import RaftConfig
from cache.durable import (
    App,
    AppConfig,
    Entity,
    Tick,
    Workers,
    call_id,
    gather,
    signal,
    sleep,
    token,
)
from cache.durable.host.files import LogFile
from cache.errors import (
    ClosedError,
    IndeterminateError,
    RejectedError,
    StorageError,
    UnavailableError,
)
from cache.retries import BACKGROUND
from cache.testing.sim.world import ProcessKilledError
from tests.unit.durable.worlds import Cluster, Host, Hosts, Worker, simulate_cluster, simulate_host

FREQUENT_SNAPSHOTS = RaftConfig(snapshot_interval=50, snapshot_trailing=5, snapshot_chunk_bytes=500)
CONFIG = AppConfig(
    session_ttl=1.0, operation_timeout=3.0, leave_timeout=0.5, crashes_max=100, bodies_max=4
)
FAULT_SECONDS = 12.0


@dataclass
class Ledger:
    """The effects of bodies, and the answers that callers got."""

    effects: dict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    """The nonces that the attempts of each step returned, by call id."""
    observed: dict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The results of each step that a workflow has seen. A recorded step has only one."""
    placed: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The call ids with which each order's placed step has run."""
    ticks: dict[float, int] = field(default_factory=dict)
    singletons: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The processes that ran the singleton, by token."""
    submitted: set[str] = field(default_factory=set)
    rejected: set[str] = field(default_factory=set)
    added: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    """The position that each acknowledged item got in its list, between two readings of `counter`."""
    counter: itertools.count[int] = field(default_factory=itertools.count)


class Items(Entity):
    items: list[str] = []  # noqa: RUF012  # Each entity gets a copy.

    async def add(self, item: str) -> int:
        self.items.append(item)
        return len(self.items) - 1

    async def all(self) -> list[str]:
        return self.items


class Shop:
    """One process's copy of the application."""

    def __init__(self, ledger: Ledger) -> None:
        app = self.app = App("local://", CONFIG)
        lists, process = app.entity(Items), next(ledger.counter)

        @app.task
        async def effect() -> int:
            ledger.effects[call_id()].append(nonce := next(ledger.counter))
            await asyncio.sleep(0.05)
            return nonce

        @app.task(on=Workers(), retries=0)
        async def placed(name: str) -> int:
            ledger.placed[name].add(call_id())
            await asyncio.sleep(0.2)
            return next(ledger.counter)

        async def observe(place: str) -> None:
            nonce = await effect()
            ledger.observed[f"{call_id().partition('/')[0]}/{place}"].add(nonce)

        @app.task
        async def order(name: str) -> str:
            await observe("1")
            await lists["orders"].add(name)
            await sleep(0.3)
            await gather(observe("4/0/1"), observe("4/1/1"))
            await (await effect.submit()).result()
            ledger.observed[f"{name}/placed"].add(await placed(name))
            return await signal("go", str)

        @app.cron("* * * * * *")
        async def second(tick: Tick) -> None:
            assert tick.missed == ledger.ticks.setdefault(tick.at.timestamp(), tick.missed)

        @app.singleton
        async def leader() -> None:
            ledger.singletons[token()].add(process)
            await asyncio.Event().wait()

        self.order, self.lists = order, lists


class Campaign:
    KINDS: tuple[str, ...] = ("kill", "kill", "pause", "pause", "leave", "join", "restart", "other")

    def __init__(self, host: Host[Shop] | Cluster[Shop], ledger: Ledger) -> None:
        self.host, self.ledger, self.rng = host, ledger, host.world.rng
        self.up: list[Worker[Shop]] = []
        self.ends_at = host.world.now + FAULT_SECONDS

    async def run(self) -> None:
        for _ in range(3):
            await self.start()
        async with asyncio.TaskGroup() as group:
            for number in range(3):
                group.create_task(self.call(number))
            while self.host.world.now < self.ends_at:
                await asyncio.sleep(self.rng.uniform(0.1, 1.5))
                group.create_task(self.fault(self.rng))
        judge = await self.judge()
        await judge.run(asyncio.wait_for(check(judge.code, self.ledger), 120))

    async def judge(self) -> Worker[Shop]:
        # A submission whose caller got no answer may still be on its way to the disk.
        await asyncio.sleep(2 * BACKGROUND.longest)
        return await self.host.start()

    async def start(self) -> None:
        worker = self.host.create()
        with suppress(StorageError):
            await worker.start()
            self.up.append(worker)

    async def disturb(self, rng: Random) -> None:
        """Cause a fault that is not one of a process."""
        full = OSError(errno.ENOSPC, "No space left on device")
        if not isinstance(LogFile.append, mock.Mock):
            with mock.patch.object(LogFile, "append", side_effect=full):
                await asyncio.sleep(rng.uniform(0.1, 2))

    async def fault(self, rng: Random) -> None:
        kind = rng.choice(self.KINDS)
        if kind == "other":
            await self.disturb(rng)
            return
        count = {"join": 0, "restart": len(self.up)}.get(kind, min(1, len(self.up)))
        victims = [self.up.pop(rng.randrange(len(self.up))) for _ in range(count)]
        for victim in victims:
            if kind == "pause":
                victim.process.pause()
                await asyncio.sleep(rng.uniform(0.5, 4))
                victim.process.resume()
                self.up.append(victim)
                return
            await victim.close() if kind == "leave" else victim.kill()
        for _ in range(min(max(1, count), 4 - len(self.up))):
            await self.start()

    async def call(self, caller: int) -> None:
        for number in itertools.count():
            await asyncio.sleep(self.rng.uniform(0, 0.2))
            if self.host.world.now >= self.ends_at:
                return
            if not self.up:
                continue
            worker, name = self.rng.choice(self.up), f"{caller}-{number}"
            began = next(self.ledger.counter)
            try:
                if number % 2:
                    await worker.run(worker.code.order.options(key=name).submit(name))
                    self.ledger.submitted.add(name)
                else:
                    at = await worker.run(worker.code.lists["calls"].add(name))
                    self.ledger.added[name] = at, began, next(self.ledger.counter)
            except RejectedError:
                self.ledger.rejected.add(name)
            except (IndeterminateError, ClosedError, ProcessKilledError):
                pass


class ClusterCampaign(Campaign):
    KINDS = (*Campaign.KINDS, "other", "other", "other")
    host: Cluster[Shop]

    async def judge(self) -> Worker[Shop]:
        await asyncio.sleep(5)  # A member that has just started may not have met the others.
        return (await self.host.start_all())[0]

    async def start(self) -> None:
        if len(self.host.running) < len(self.host.hosts):
            worker = self.host.create()
            try:
                await worker.start()
                self.up.append(worker)
            except UnavailableError:  # Its peers are paused or cut off.
                worker.kill()

    async def disturb(self, rng: Random) -> None:
        network, hosts = self.host.world.network, rng.sample(self.host.hosts, len(self.host.hosts))
        kind = rng.choice(("split", "split", "cut", "clock"))
        if kind == "clock" and self.up:
            rng.choice(self.up).process.clock.skew = rng.uniform(-3, 3)
        elif kind == "cut":
            network.cut(hosts[0], hosts[1])
        else:
            network.partition([hosts[: (size := rng.choice((1, 2)))], hosts[size:]])
        await asyncio.sleep(rng.uniform(0.2, 5))
        network.heal()


class HostsCampaign(ClusterCampaign):
    host: Hosts[Shop]

    async def run(self) -> None:
        self.up = await self.host.start_all()
        self.ends_at = self.host.world.now + FAULT_SECONDS
        await super().run()

    async def start(self) -> None:
        if len(self.host.running) < 2 * len(self.host.hosts):
            worker = self.host.create()
            try:
                await worker.start()
                self.up.append(worker)
            except (UnavailableError, IndeterminateError):  # Its member is down or paused.
                worker.kill()

    async def disturb(self, rng: Random) -> None:
        members, kind = self.host.members, rng.choice(("network", "kill", "kill", "pause"))
        host = rng.choice(self.host.hosts)
        if kind == "network" or host not in members.members:
            await super().disturb(rng)
        elif kind == "pause":
            (process := members.members[host][0]).pause()
            await asyncio.sleep(rng.uniform(0.5, 5))
            process.resume()
        else:
            members.kill_member(host)
            await asyncio.sleep(rng.choice((0.0, 0.5, 3.0)))
            try:
                await members.start_member(host)
            except UnavailableError:
                members.kill_member(host)
            except ProcessKilledError:
                pass


async def check(shop: Shop, ledger: Ledger) -> None:
    orders = {one.id for one in (await shop.app.report()).runs(task="order")}
    assert ledger.submitted, "nothing was acknowledged"
    assert ledger.submitted <= orders, "an acknowledged run is lost"
    for name in sorted(orders):
        await shop.app.run(name).send("go", name)
    for name in sorted(orders):
        assert name == await shop.app.run(name).result()
        for place in ("1", "4/0/1", "4/1/1"):
            (nonce,) = ledger.observed[f"{name}/{place}"]  # A replay saw no other result.
            assert nonce in ledger.effects[f"{name}/{place}"]
        assert 1 == len(ledger.placed[name]) == len(ledger.observed[f"{name}/placed"])
    report = await shop.app.report()
    assert len(orders) == len(report.runs(task="effect")), "a step submitted twice"
    assert sorted(orders) == sorted(await shop.lists["orders"].all()), "a turn was lost or repeated"

    calls = await shop.lists["calls"].all()
    assert len(calls) == len(set(calls)), "a call took effect twice"
    assert not ledger.rejected & {*calls, *orders}, "a rejected call took effect"
    for name, (at, _, ended) in ledger.added.items():
        assert name == calls[at], "an acknowledged turn is lost"
        assert all(at < later for later, began, _ in ledger.added.values() if began > ended)

    await asyncio.sleep(3)
    ticks = sorted(ledger.ticks.items())
    assert ticks, "the schedule never ticked"
    for (before, _), (tick, missed) in itertools.pairwise(ticks):
        assert tick - before == missed + 1, "a tick is not accounted for"
    assert {1} == {len(one) for one in ledger.singletons.values()}, "two singletons had one token"


def run_seed(seed: int, *, on_cluster: bool = False, on_hosts: bool = False) -> None:
    ledger = Ledger()
    load = partial(Shop, ledger)
    try:
        if on_cluster or on_hosts:
            simulate_cluster(
                load,
                lambda one: (HostsCampaign if on_hosts else ClusterCampaign)(one, ledger).run(),
                kind=Hosts if on_hosts else Cluster,
                size=3 if on_hosts else 4,
                seed=seed,
                consistent=ConsistentConfig.local(
                    raft=FREQUENT_SNAPSHOTS if seed % 2 else RaftConfig.local()
                ),
            )
        else:
            with tempfile.TemporaryDirectory() as folder:
                simulate_host(
                    Path(folder), load, lambda one: Campaign(one, ledger).run(), seed=seed
                )
    except BaseException as error:
        options = f"--seeds 1 --first {seed}{' --cluster' * on_cluster}{' --hosts' * on_hosts}"
        error.add_note(f"replay with: python -m tests.simulations.work {options}")
        raise


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--cluster", action="store_true", help="store the work with Raft")
    parser.add_argument("--hosts", action="store_true", help="reach Raft through members")
    arguments = parser.parse_args()
    logging.disable()
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        run_seed(seed, on_cluster=arguments.cluster, on_hosts=arguments.hosts)
    print(f"durable work: {arguments.seeds} passed, 0 failed")


if __name__ == "__main__":
    main()
