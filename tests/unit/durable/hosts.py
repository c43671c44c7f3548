"""A simulated host: processes with their own copies of the code, which share one database in memory."""

from contextlib import closing

import apsw

from cache.database.base import Database, Location
from cache.database.sqlite import create_tables, transact
from cache.errors import IndeterminateError, StorageFullError, UnavailableError
from cache.testing.sim.world import World
from tests.unit.durable.worlds import wait


class Worker(Location):
    """A simulated process. `code.app` is its application, and `process` can be paused."""

    def __init__(self, host, process, code):
        self.host, self.process, self.code = host, process, code
        self.is_cut = False
        """Whether it reaches neither the database nor the pulses."""
        self.loss = 0.0
        """The share of its transactions that end in doubt. Half of those were applied."""
        code.app._session.location = self
        code.app._start_thread = lambda function: function()

    async def open(self, config, *, is_worker, may_create=True):
        return _Database(self)

    def run(self, coroutine):
        return self.process.run(coroutine)

    async def start(self, *, worker=True):
        await self.run(self.code.app.start(worker=worker))

    def kill(self):
        self.process.kill()

    async def close(self):
        await self.run(self.code.app.close())
        self.kill()


class Host:
    """Starts workers, each with the result of `load()`."""

    def __init__(self, world, load, connection):
        self.world, self.load, self.connection = world, load, connection
        self.workers = []
        self.databases = []
        self.is_full = False
        """Whether the disk rejects every change."""
        self.flushed = None
        """The content of the disk, once `track_flushes` was called."""
        self.change_count = 0
        """Number of transactions that have changed a row."""
        create_tables(connection)

    @property
    def running(self):
        return [one for one in self.workers if not one.process.loop.lane.dead]

    def create(self, code=None):
        process = self.world.process(f"w{len(self.workers)}")
        self.workers.append(Worker(self, process, code or self.load()))
        return self.workers[-1]

    async def start(self, code=None, *, worker=True):
        one = self.create(code)
        await one.start(worker=worker)
        return one

    def holder(self, run_id):
        """Return the worker that has claimed a run, if one has."""
        name = self.connection.execute("SELECT worker FROM jobs_runs WHERE id = ?", (run_id,)).get
        return name and next(one.worker for one in self.databases if name in one.names)

    def track_flushes(self):
        self.flushed = self.connection.serialize("main")

    def lose_power(self):
        """Kill all processes, and take back the changes since the last flush."""
        for one in self.running:
            one.kill()
        self.connection.deserialize("main", self.flushed)

    async def until(self, condition, limit=60):
        """Wait for a condition; return the seconds that it took."""
        began_at = self.world.now
        while not condition():
            assert self.world.now < began_at + limit, "the condition did not come true"
            await wait(0.02)
        return self.world.now - began_at

    def commit(self, operations, wall):
        connection, changes = self.connection, self.connection.total_changes()
        connection.set_commit_hook(lambda: self.is_full and connection.total_changes() != changes)
        try:
            outcomes, has_changed = transact(connection, operations, wall)
        except apsw.ConstraintError as error:
            if error.extendedresult != apsw.SQLITE_CONSTRAINT_COMMITHOOK:
                raise
            raise StorageFullError("the disk is full") from None
        self.change_count += has_changed
        if has_changed and self.flushed and any(one.needs_flush for one in operations):
            self.track_flushes()
        return outcomes, has_changed


class _Database(Database):
    """Each transaction takes time before and after its commit, so that faults land on both sides."""

    def __init__(self, worker):
        self.worker, self.host, process = worker, worker.host, worker.process
        self.rng = self.host.world.kernel.random(f"database/{len(self.host.databases)}")
        super().__init__(process.clock, process.name, self.rng.getrandbits(64))
        self.names, self.pulse, self.on_change, self.is_closed = [], 0, None, False
        self.host.databases.append(self)

    @property
    def is_alive(self):
        return not (self.is_closed or self.worker.process.loop.lane.dead)

    async def apply(self, operations, timeout):
        await self._travel()
        is_lost = self.rng.random() < self.worker.loss
        if not (is_lost and self.rng.random() < 0.5):
            outcomes, has_changed = self.host.commit(operations, self.clock.wall)
            await wait(self.rng.uniform(0.0001, 0.002))
            if has_changed and any(one.wakes for one in operations):
                for one in self.host.databases:
                    if one.on_change and one.is_alive and not one.worker.is_cut:
                        one.worker.process.loop.call_soon(one.on_change)
        if is_lost:
            raise IndeterminateError("the reply was lost")
        return outcomes

    async def _travel(self):
        await wait(self.rng.uniform(0.0001, 0.002))
        if self.worker.is_cut:
            raise UnavailableError("the database is out of reach")

    async def listen(self, on_change):
        self.on_change = on_change

    async def enter(self, worker):
        self.names.append(worker)

    async def pulses(self, workers):
        await self._travel()
        self.pulse += 1
        living = (one for one in self.host.databases if one.names and one.is_alive)
        return {one.names[-1]: one.pulse for one in living if one.names[-1] in workers}

    async def close(self):
        self.is_closed = True


def simulate_host(load, scenario, *, seed=0, limit=100_000):
    """Return the result of `scenario(host)`."""
    world = World(seed)
    with closing(apsw.Connection(":memory:")) as connection:
        return world.run(scenario(Host(world, load, connection)), limit=limit)
