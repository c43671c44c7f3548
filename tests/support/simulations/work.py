"""Durable work under random faults: `python -m tests.support.simulations.work --seeds 100`.

Simulated workers share the database of a host, or with `--cluster` a Raft group, which with `--hosts` they
reach through their hosts' members. They are killed, paused, replaced and all restarted at once. On a host
they are also cut off and lose replies, the disk fills up, and the power fails. A cluster is split, its clocks
jump, and its disks lose what was not flushed. The judge is a ledger into which every body writes.
"""

import argparse
import asyncio
import itertools
import logging
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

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
    now,
    signal,
    sleep,
    token,
)
from cache.errors import (
    ClosedError,
    IndeterminateError,
    RejectedError,
    StorageError,
    UnavailableError,
)
from cache.testing.sim.world import ProcessKilledError
from tests.unit.durable.clusters import Cluster, Hosts, simulate_cluster
from tests.unit.durable.hosts import simulate_host

FREQUENT_SNAPSHOTS = RaftConfig(snapshot_interval=50, snapshot_trailing=5, snapshot_chunk_bytes=500)
CONFIG = AppConfig(session_ttl=1.0, operation_timeout=3.0, cleanup_timeout=3.0, crashes_max=100)
FAULT_SECONDS = 10.0
CONCURRENCY, RATE = 2, 8

PLACED = {
    "plain": {},
    "queued": {"queue": "q", "concurrency": CONCURRENCY},
    "rated": {"rate": f"{RATE}/s"},
    "timed": {"timeout": 0.5},
}
SELECTIONS = (
    Workers(),
    Workers(tags=["gpu"]),
    Workers(resources={"cpu": 1}),
    Workers(resources={"cpu": 3}),
    Workers(resources={"cpu": 2, "disk": 1}),
    Workers(tags=["missing"]),  # Only a cancellation or a timeout ends such a step.
)


class Ledger:
    """The effects of bodies, and the answers that callers got."""

    def __init__(self, seed):
        self.rng, self.counter = Random(seed), itertools.count()
        self.config = CONFIG
        self.is_calm = False
        """Whether the faults have ended. A new worker then fits every selection."""
        self.may_overlap = True
        """Whether a worker may hang, and so run on beside its successor."""
        self.faults = []
        self.effects = defaultdict(list)
        """The nonces that the attempts of each step returned, by call id."""
        self.observed = defaultdict(set)
        """The results of each step that a workflow has seen. A recorded step has only one."""
        self.used = defaultdict(Counter)
        """The slots, resources and tasks that are in use, by the event loop of their process."""
        self.rated = []
        """The instants at which the task with a rate began."""
        self.begun, self.undone = set(), set()
        """The batches that have got as far as to need a clean-up, and those that have had it."""
        self.ticks = {}
        self.singletons = defaultdict(set)
        """The processes that ran the singleton, by token."""
        self.submitted, self.rejected, self.cancelled = set(), set(), set()
        self.added = {}
        """The position that each acknowledged item got in its list, between two readings of `counter`."""

    def check_limits(self, config, on):
        loop = asyncio.get_running_loop()
        limits = {"slots": 2 * config.bodies_max, "cpu": 0, "disk": 0, **config.resources}
        if not set(on.tags) <= set(config.tags):
            self.faults.append("a worker was not selected")
        if not self.may_overlap:
            self.faults += [
                f"too many {one}" for one in limits if self.used[loop][one] > limits[one]
            ]
            living = (used for one, used in self.used.items() if not one.is_closed())
            if sum(used["queued"] for used in living) > CONCURRENCY:
                self.faults.append("too many of one queue")


class Items(Entity):
    items: list[str] = []  # noqa: RUF012  # Each entity gets a copy.

    async def add(self, item: str) -> int:
        self.items.append(item)
        return len(self.items) - 1

    async def all(self) -> list[str]:
        return self.items


class Shop:
    """One process's copy of the application."""

    def __init__(self, ledger):
        self.ledger, rng = ledger, ledger.rng
        is_large = ledger.is_calm or rng.random() < 0.5
        config = replace(
            ledger.config,
            leave_timeout=rng.choice((0.1, 1.0)),
            bodies_max=rng.randint(2, 4),
            tags=["gpu"] * is_large,
            resources={"cpu": 3, "disk": 1} if is_large else {"cpu": 2},
        )
        app = self.app = App("local://", config)
        lists, process = app.entity(Items), next(ledger.counter)
        self.tasks = {name: self._declare(name) for name in PLACED}

        @app.task
        async def effect(_: int = 0) -> int:
            ledger.effects[call_id()].append(nonce := next(ledger.counter))
            await asyncio.sleep(0.05)
            return nonce

        async def observe(name, place, call):
            ledger.observed[f"{name}/{place}"].add(await call)

        placed = app.task(effect.__wrapped__, name="placed", on=Workers())

        @app.task
        async def order(name: str) -> str:
            await observe(name, "1", effect())
            await lists["orders"].add(name)
            await sleep(0.3)
            await gather(observe(name, "4/0/1", effect()), observe(name, "4/1/1", effect()))
            await observe(name, "5", placed())
            for number, nonce in enumerate(await placed.map(range(2))):
                ledger.observed[f"{name}/6/{number}"].add(nonce)
            await (await effect.submit()).result()
            return await signal("go", str)

        @app.cron("* * * * * *")
        async def second(tick: Tick) -> None:
            if tick.missed != ledger.ticks.setdefault(tick.at.timestamp(), tick.missed):
                ledger.faults.append("a tick has two runs")

        @app.singleton
        async def leader() -> None:
            ledger.singletons[token()].add(process)
            await asyncio.Event().wait()

        self.order, self.batch, self.lists = order, self._declare_batch(), lists

    def _declare_batch(self):
        app, ledger, rng = self.app, self.ledger, self.ledger.rng

        @app.task(retries=20, backoff=0.02)
        async def undo(name: str) -> None:
            if rng.random() < 0.4:
                raise ConnectionError
            ledger.undone.add(name)

        @app.task(retries=1, backoff=0.1, timeout=4)
        async def fan_out(calls: list[tuple[str, int, int, float]]) -> None:
            await gather(*(self.placed(*call[:3])(call[1], call[3]) for call in calls))

        @app.task(retries=0)
        async def batch(name: str, calls: list[tuple[str, int, int, float]]) -> None:
            await now()
            ledger.begun.add(name)
            try:
                with suppress(KeyError, TimeoutError):
                    await fan_out(calls)
                await signal("never")
            except asyncio.CancelledError:
                await undo(name)
                raise

        return batch

    def placed(self, name, selection, priority):
        return self.tasks[name].options(on=SELECTIONS[selection], priority=priority)

    def _declare(self, name):
        ledger = self.ledger

        async def work(selection: int, seconds: float) -> None:
            loop, on = asyncio.get_running_loop(), SELECTIONS[selection]
            amounts = Counter({"slots": 1, name: 1, **on.resources})
            ledger.used[loop] += amounts
            ledger.check_limits(self.app.config, on)
            ledger.rated += [loop.kernel.now] * (name == "rated")
            try:
                await asyncio.sleep(seconds)
            except asyncio.CancelledError:
                await asyncio.sleep(seconds / 4)
                raise
            finally:
                ledger.used[loop] -= amounts
            if ledger.rng.random() < 0.1:
                raise KeyError

        return self.app.task(work, name=name, on=Workers(), retries=1, backoff=0.1, **PLACED[name])


class Campaign:
    """One seed on a host."""

    def __init__(self, ledger, host):
        self.host, self.ledger, self.rng = host, ledger, host.world.rng
        self.up, self.batches = [], []
        self.ends_at = host.world.now + FAULT_SECONDS
        self.prepare()

    def prepare(self):
        """Choose few kinds of faults. Some promises hold only without the others."""
        kinds = ("kill", "restart", "power", "pause", "cut", "leave", "loss", "full")
        self.kinds = ("join", *self.rng.sample(kinds, self.rng.randint(1, 5)))
        self.ledger.may_overlap = bool({"pause", "cut"} & set(self.kinds))
        if not {"kill", "restart", "power"} & set(self.kinds):
            self.ledger.config = replace(CONFIG, crashes_max=1)
        if "power" in self.kinds:
            self.host.track_flushes()

    async def run(self):
        for _ in range(3):
            await self.start()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.call_all())
            while self.host.world.now < self.ends_at:
                await asyncio.sleep(self.rng.uniform(0.1, 1.5))
                group.create_task(self.fault(self.rng))
        self.ledger.is_calm = True
        judge = await self.judge()
        await judge.run(asyncio.wait_for(check(judge.code, self.ledger), 200))

    async def judge(self):
        return await self.host.start()

    async def start(self):
        worker = self.host.create()
        with suppress(ProcessKilledError):
            await worker.start()
            self.up.append(worker)

    async def fault(self, rng):
        kind = rng.choice(self.kinds)
        if kind == "other":
            return await self.disturb(rng)
        if kind == "power":
            self.host.lose_power()
        self.up = [one for one in self.up if one in self.host.running]
        if kind in ("cut", "loss", "full"):
            return await self.hinder(kind, rng)
        count = {"join": 0, "restart": len(self.up)}.get(kind, min(1, len(self.up)))
        for victim in [self.up.pop(rng.randrange(len(self.up))) for _ in range(count)]:
            if kind == "pause":
                victim.process.pause()
                await asyncio.sleep(rng.uniform(0.5, 4))
                victim.process.resume()
                return self.up.append(victim)
            with suppress(ProcessKilledError):
                await victim.close() if kind == "leave" else victim.kill()
        for _ in range(min(max(1, count), 4 - len(self.up))):
            await self.start()
        return None

    async def hinder(self, kind, rng):
        worker = rng.choice(self.host.running or self.host.workers)
        target, name, value = {
            "cut": (worker, "is_cut", True),
            "loss": (worker, "loss", 0.3),
            "full": (self.host, "is_full", True),
        }[kind]
        setattr(target, name, value)
        await asyncio.sleep(rng.uniform(0.1, 3))
        setattr(target, name, False)

    async def call_all(self):
        async with asyncio.TaskGroup() as group:
            for number in itertools.count():
                await asyncio.sleep(self.rng.choice((0, 0.002, 0.1, 0.3)))
                if self.host.world.now >= self.ends_at:
                    return
                if self.up:
                    group.create_task(self.call(self.rng.choice(self.up), f"c{number}"))

    async def call(self, worker, name):
        ledger, shop, rng = self.ledger, worker.code, self.rng
        kind = rng.choice(("order", "order", "add", "add", "placed", "batch", "cancel"))
        try:
            if kind == "add":
                began = next(ledger.counter)
                at = await worker.run(shop.lists["calls"].add(name))
                ledger.added[name] = at, began, next(ledger.counter)
            elif kind != "cancel":
                run = await worker.run(self.submission(shop, kind, name))
                ledger.submitted.add(run.id)
                self.batches += [name] * (kind == "batch")
            elif self.batches:
                run = shop.app.run(rng.choice(self.batches[-3:]))
                if await worker.run(run.cancel()):
                    ledger.cancelled.add(run.id)
        except (RejectedError, StorageError):
            ledger.rejected.add(name)
        except (IndeterminateError, ClosedError, ProcessKilledError):
            pass

    def submission(self, shop, kind, name):
        rng = self.rng

        def draw(selection_count):
            task, seconds = rng.choice(list(PLACED)), rng.choice((0, 0.01, 0.3, 1.0))
            return task, rng.randrange(selection_count), rng.randint(-1, 1), seconds

        if kind == "order":
            return shop.order.options(key=name).submit(name)
        if kind == "batch":
            calls = [draw(len(SELECTIONS)) for _ in range(rng.randint(1, 4))]
            return shop.batch.options(key=name).submit(name, calls)
        call = draw(len(SELECTIONS) - 1)
        return shop.placed(*call[:3]).options(key=name).submit(call[1], call[3])


class ClusterCampaign(Campaign):
    KINDS = ("kill", "kill", "pause", "pause", "leave", "join", "restart", *["other"] * 4)

    def prepare(self):
        self.kinds = self.KINDS

    async def judge(self):
        await asyncio.sleep(5)  # A member that has just started may not have met the others.
        for worker in self.host.running[:1]:  # Only its successor is sure to fit every selection.
            worker.kill()
        return (await self.host.start_all())[0]

    async def start(self):
        if len(self.host.running) < len(self.host.hosts):
            worker = self.host.create()
            try:
                await worker.start()
                self.up.append(worker)
            except UnavailableError:  # Its peers are paused or cut off.
                worker.kill()

    async def disturb(self, rng):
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
    async def run(self):
        self.up = await self.host.start_all()
        self.ends_at = self.host.world.now + FAULT_SECONDS
        await super().run()

    async def start(self):
        if len(self.host.running) < 2 * len(self.host.hosts):
            worker = self.host.create()
            try:
                await worker.start()
                self.up.append(worker)
            except (UnavailableError, IndeterminateError):  # Its member is down or paused.
                worker.kill()

    async def disturb(self, rng):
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


async def check(shop, ledger):
    app = shop.app
    ids = {one.id async for one in app.runs()}
    assert ledger.submitted <= ids, "an acknowledged run is lost"
    await check_orders(shop, ledger)
    await check_batches(app, ledger)

    calls = await shop.lists["calls"].all()
    assert len(calls) == len(set(calls)), "a call took effect twice"
    keys = {one.rpartition("::")[2] for one in ids}
    assert not ledger.rejected & {*calls, *keys}, "a rejected call took effect"
    for name, (at, _, ended) in ledger.added.items():
        assert name == calls[at], "an acknowledged turn is lost"
        assert all(at < later for later, began, _ in ledger.added.values() if began > ended)

    await asyncio.sleep(3)
    ticks = sorted(ledger.ticks.items())
    assert ticks, "the schedule never ticked"
    for (before, _), (tick, missed) in itertools.pairwise(ticks):
        assert tick - before == missed + 1, "a tick is not accounted for"
    assert {1} == {len(one) for one in ledger.singletons.values()}, "two singletons had one token"
    for one, later in zip(ledger.rated, ledger.rated[RATE:], strict=False):
        assert ledger.may_overlap or later - one > 0.99, "a rate was exceeded"
    assert not ledger.faults, ledger.faults


async def check_orders(shop, ledger):
    app = shop.app
    orders = sorted([one.id async for one in app.runs(task="order")])
    await asyncio.gather(*(app.run(name).send("go", name) for name in orders))
    for name in orders:
        assert name == await app.run(name).result()
        for step in (f"{name}/{place}" for place in ("1", "4/0/1", "4/1/1", "5", "6/0", "6/1")):
            assert 1 == len(ledger.observed[step]), f"a replay saw another result of {step}"
            assert ledger.observed[step] <= set(ledger.effects[step])
            if not ledger.may_overlap:
                assert ledger.observed[step] == {ledger.effects[step][-1]}, f"{step} ran again"
    counts = await app.counts()
    assert len(orders) == sum(counts.get("effect", {}).values()), "a step submitted twice"
    assert 3 * len(orders) == sum(counts.get("placed", {}).values()), "a step has two runs"
    assert orders == sorted(await shop.lists["orders"].all()), "a turn was lost or repeated"


async def check_batches(app, ledger):
    await app.runs(task="batch").cancel()
    for _ in range(100):
        await asyncio.sleep(1)
        runs = {one.id: one async for one in app.runs() if one.task != "second"}
        busy = [one for one in runs.values() if one.is_cleaning_up or not one.state.has_ended]
        if not busy:
            break
    assert not busy, busy
    assert ledger.begun <= ledger.undone, f"no clean-up of {ledger.begun - ledger.undone}"
    assert all(runs[one].state == "cancelled" for one in ledger.cancelled), "a cancellation is lost"
    assert not [one for one in runs.values() if "crashes_max" in str(one.error)], "a false crash"


def run_seed(seed, *, on_cluster=False, on_hosts=False):
    """Raise unless the ledger of a seed is clean; return it."""
    ledger = Ledger(seed)
    load = partial(Shop, ledger)
    try:
        if on_cluster or on_hosts:
            simulate_cluster(
                load,
                lambda one: (HostsCampaign if on_hosts else ClusterCampaign)(ledger, one).run(),
                kind=Hosts if on_hosts else Cluster,
                size=3 if on_hosts else 4,
                seed=seed,
                consistent=ConsistentConfig.local(
                    raft=FREQUENT_SNAPSHOTS if seed % 2 else RaftConfig.local()
                ),
            )
        else:
            simulate_host(load, lambda one: Campaign(ledger, one).run(), seed=seed)
    except BaseException as error:
        options = f"--seeds 1 --first {seed}{' --cluster' * on_cluster}{' --hosts' * on_hosts}"
        error.add_note(f"replay with: python -m tests.support.simulations.work {options}")
        raise
    return ledger


def main():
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
