"""Simulated hosts that keep their jobs in Raft: with a node in each worker, or with members."""

import asyncio

from cache.cluster import ClusterConfig, Node
from cache.database.jobs.queries import ReadNames
from cache.database.raft.database import RaftDatabase
from cache.durable.locations.cluster import OnCluster
from cache.errors import CacheError
from cache.testing.sim.world import World
from tests.integration.consensus.workers import SimHosts
from tests.unit.durable.worlds import wait


class Worker:
    """A simulated process with a node, and with its own copy of the application's code."""

    def __init__(self, process, code, node):
        self.process, self.code, self.node = process, code, node

    def run(self, coroutine):
        return self.process.run(coroutine)

    async def start(self, *, worker=True):
        await self.run(self.node.start())
        self.code.app._session.location = OnCluster(self.node, "app")
        await self.run(self.code.app.start(worker=worker))

    async def database(self):
        """Return a further connection of this process."""

        async def connect():
            return RaftDatabase(self.node.work_link, "app", f"{self.process.host}:7400")

        return await self.run(connect())

    def kill(self):
        self.process.kill()

    async def close(self):
        await self.run(self.code.app.close())
        if isinstance(self.node, Node):
            await self.run(self.node.close())
        self.kill()


class Cluster:
    """Workers on separate hosts, each with a node and a simulated disk."""

    per_host = 1

    def __init__(self, world, load, size, **settings):
        self.world, self.load, self.settings = world, load, settings
        self.hosts = [f"127.9.0.{number + 1}" for number in range(size)]
        self.workers = []

    @property
    def running(self):
        return [one for one in self.workers if not one.process.loop.lane.dead]

    def create(self):
        """Return a worker on the first host that has none."""
        host = min(set(self.hosts) - {one.process.host for one in self.running})
        self.world.disk(host, "/data").crash(power_loss=True)
        process = self.world.process(f"w{len(self.workers)}", host)
        config = ClusterConfig.local(
            bind=f"{host}:7400",
            peers=tuple(f"{one}:7400" for one in self.hosts),
            partition_count=8,
            **{"data_dir": "/data", **self.settings},
        )
        node = Node(config, environment=process.environment())
        self.workers.append(Worker(process, self.load(), node))
        return self.workers[-1]

    async def start(self, *, worker=True):
        one = self.create()
        await one.start(worker=worker)
        return one

    async def start_all(self):
        """Fill each host, and wait until the database lists as many workers as run."""
        for _ in range(self.per_host * len(self.hosts) - len(self.running)):
            await self.start()
        await self.settle()
        return self.running

    async def settle(self, limit=60):
        """Wait until the database lists as many workers as run; return the seconds that it took."""
        began_at, asker = self.world.now, self.running[0]
        database = await asker.database()
        while True:
            try:
                (names,) = await asker.run(database.apply([ReadNames()], 1))
                if len(names.workers) == len(self.running):
                    return self.world.now - began_at
            except CacheError as error:
                names = error
            assert self.world.now < began_at + limit, names
            await wait(0.05)

    async def until(self, condition, limit=60):
        """Wait for a condition; return the seconds that it took."""
        began_at = self.world.now
        while not condition():
            assert self.world.now < began_at + limit, "the condition did not come true"
            await wait(0.02)
        return self.world.now - began_at

    def leader(self):
        """Return the worker whose node leads the latest term."""
        infos = {one: one.node.consistent.info()["main"] for one in self.running}
        return max(
            (one for one in infos if infos[one].role == "leader"), key=lambda one: infos[one].term
        )

    def other_than(self, *workers):
        return next(one for one in self.running if one not in workers)

    def isolate(self, worker):
        host = worker.process.host
        self.world.network.partition([[host], [one for one in self.hosts if one != host]])


class Hosts(Cluster):
    """Hosts with two workers each, which reach Raft through the members."""

    per_host = 2

    def __init__(self, world, load, size, **settings):
        super().__init__(world, load, size, **settings)
        self.members = SimHosts(world, size, **settings)

    def create(self):
        """Return a worker on the host that has the fewest."""
        taken = [one.process.host for one in self.running]
        process = self.members.process(min(self.hosts, key=taken.count))
        self.workers.append(_Relayed(process, self.load(), self.members))
        return self.workers[-1]

    async def start_all(self):
        missing = [host for host in self.hosts if host not in self.members.members]
        await asyncio.gather(*map(self.members.start_member, missing))
        return await super().start_all()


class _Relayed(Worker):
    def __init__(self, process, code, members):
        super().__init__(process, code, None)
        self._members = members

    async def start(self, *, worker=True):
        self.node = await self._members.add_worker(self.process.host, self.process)
        self.code.app._session.location = OnCluster(self.node, "app")
        await self.run(self.code.app.start(worker=worker))


def simulate_cluster(load, scenario, *, size=3, seed=0, kind=Cluster, **settings):
    world = World(seed)
    return world.run(scenario(kind(world, load, size, **settings)), limit=100_000)
