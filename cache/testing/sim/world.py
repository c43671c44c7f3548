"""A simulated world: processes on hosts, one network, one kernel of virtual time.

```python
async def scenario(world: World) -> None:
    a = world.process("a")
    b = world.process("b")
    ...
    await a.run(coroutine)          # runs on a's event loop, its result comes back here
    world.network.cut(a.host, b.host)
    a.kill()

run_simulation(42, scenario)        # same seed, same trace
```
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from random import Random
from typing import Any, Final, TypeVar

from cache.cluster.ids import Address, format_address, parse_address
from cache.cluster.net.environment import Environment
from cache.cluster.raft.storage import Identity, MemberStorage
from cache.runtime.asyncio_cleanup import swap_running
from cache.testing.sim.disk import SimDisk, SimStorage
from cache.testing.sim.kernel import Kernel
from cache.testing.sim.loop import Oscillator, SimLoop
from cache.testing.sim.network import SimNetwork, SimTransport

T = TypeVar("T")

EPOCH: Final = 1_700_000_000.0
"""Wall clock at the start of a world."""

LIMIT: Final = 3600.0
"""Virtual seconds a scenario may take, unless it says otherwise."""


class ProcessKilledError(Exception):
    """The process was killed before it returned a result."""


class SimClock:
    """The clocks of one simulated process."""

    def __init__(self, kernel: Kernel, loop: SimLoop) -> None:
        self._loop = loop
        self._started_at = kernel.now
        self.skew = 0.0
        """Seconds by which the wall clock is wrong; a jump changes it."""

    def monotonic(self) -> float:
        """Return the loop's time."""
        return self._loop.time()

    def wall(self) -> float:
        """Return seconds since the Unix epoch, including this process's skew and drift."""
        return EPOCH + self._started_at + self._loop.elapsed() + self.skew


class SimProcess:
    """A process on a simulated host. A restart creates a new instance."""

    def __init__(self, world: World, name: str, host: str) -> None:
        self._world = world
        self.name = name
        self.host = host
        self.loop = SimLoop(world.kernel, name, world.oscillators.get(host))  # type: ignore[abstract]  # the rest is not needed
        world.oscillators[host] = self.loop.oscillator
        self.clock = SimClock(world.kernel, self.loop)
        self._transports: list[SimTransport] = []
        self._waiting: dict[asyncio.Future[Any], None] = {}  # Any: results of `run`

    def __repr__(self) -> str:
        return f"<SimProcess {self.name} on {self.host}>"

    def environment(self) -> Environment:
        """Return the world as a node in this process sees it."""
        return Environment(
            clock=self.clock,
            seed=self._seed,
            transport=self._transport,
            storage=self._storage,
            kept_name=self._kept_name,
            kept=lambda data_dir: self._world.disk(self.host, data_dir).kept,
            flushed=lambda data_dir: self._world.disk(self.host, data_dir).flushed,
        )

    def _storage(self, data_dir: str, identity: Identity) -> MemberStorage:
        return SimStorage(self._world.disk(self.host, data_dir), identity)

    def _kept_name(self, data_dir: str, proposed: str) -> str:
        return self._world.disk(self.host, data_dir).keep_name(proposed)

    def _seed(self, name: str) -> Random:
        return self._world.kernel.random(f"{self.name}/{name}")

    def _transport(self, bind: Address) -> SimTransport:
        host, port = parse_address(bind)
        if host in ("127.0.0.1", "localhost"):
            host = self.host  # Each process has a loopback address of its own.
        transport = SimTransport(self._world.network, self.loop, format_address(host, port))
        self._transports.append(transport)
        return transport

    async def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on this process's loop; the caller is on another one.

        Raises:
            ProcessKilledError: the process was killed first.
        """
        caller = asyncio.get_running_loop()
        outcome: asyncio.Future[T] = caller.create_future()
        if self.loop.lane.dead:
            coroutine.close()
            raise ProcessKilledError(f"{self.name} is dead")
        self._waiting[outcome] = None
        task: list[asyncio.Task[T]] = []

        def begin() -> None:
            if outcome.done():  # The caller stopped waiting before the coroutine started.
                coroutine.close()
                return
            task.append(self.loop.create_task(coroutine))
            task[0].add_done_callback(finish)

        def finish(done: asyncio.Task[T]) -> None:
            caller.call_soon(_copy, done, outcome)

        self.loop.call_soon(begin)
        try:
            return await outcome
        except asyncio.CancelledError:
            if task:
                self.loop.call_soon(task[0].cancel)
            raise
        finally:
            self._waiting.pop(outcome, None)
            if not task:  # The process was killed before it began.
                coroutine.close()

    def pause(self) -> None:
        """Pause the process, as SIGSTOP does. Incoming data is queued."""
        self.loop.lane.paused = True

    def resume(self) -> None:
        """Resume the paused process."""
        self.loop.lane.paused = False
        self.loop.lane.offer()

    def kill(self) -> None:
        """End the process at once, as SIGKILL does: no `finally` runs, the kernel closes its connections."""
        if self.loop.lane.dead:
            return
        for transport in self._transports:
            transport.unbind()
        streams = self._world.network.streams
        for stream in [s for s in streams if s.lane() is self.loop.lane]:
            streams.pop(stream)
            stream.die()
        self.loop.bury()
        for outcome in list(self._waiting):
            if not outcome.done():
                outcome.set_exception(ProcessKilledError(f"{self.name} was killed"))


def _copy(done: asyncio.Task[T], outcome: asyncio.Future[T]) -> None:
    if outcome.done():
        if not done.cancelled():
            done.exception()  # Mark it as retrieved: the caller has stopped waiting.
    elif done.cancelled():
        outcome.cancel()
    elif (error := done.exception()) is not None:
        outcome.set_exception(error)
    else:
        outcome.set_result(done.result())


class World:
    """The processes, network, disks and virtual time of one simulated run."""

    def __init__(self, seed: int | str) -> None:
        self.seed = seed
        self.kernel = Kernel(seed)
        self.network = SimNetwork(self.kernel)
        self.rng = self.kernel.random("workload")
        """Randomness for the scenario itself."""
        self.oscillators: dict[str, Oscillator] = {}
        """The clock of each host. A store that outlives its process goes on by it."""
        self._processes: list[SimProcess] = []
        self._disks: dict[tuple[str, str], SimDisk] = {}
        self._disk_count = 0
        self._main = self.process("main")

    def process(self, name: str, host: str | None = None) -> SimProcess:
        """Start a process; without a host it gets one of its own."""
        number = len(self._processes)
        host = host or f"127.{number // 60_000}.{number // 250 % 250}.{number % 250 + 1}"
        process = SimProcess(self, name, host)
        self._processes.append(process)
        return process

    def disk(self, host: str, data_dir: str) -> SimDisk:
        """Return the host's disk for `data_dir`, creating it on first use."""
        if (host, data_dir) not in self._disks:
            self._disk_count += 1
            name = f"{host}:{data_dir}#{self._disk_count}"
            self._disks[host, data_dir] = SimDisk(self.kernel, name)
        return self._disks[host, data_dir]

    def drop_disk(self, host: str, data_dir: str) -> None:
        """Discard a disk and its content. The next call of `disk` returns an empty one."""
        self._disks.pop((host, data_dir), None)

    @property
    def now(self) -> float:
        """Virtual seconds since the start."""
        return self.kernel.now

    def trace_hash(self) -> str:
        """Return the hash of everything that ran so far."""
        return self.kernel.trace_hash()

    def run(self, main: Coroutine[Any, Any, T], *, limit: float = LIMIT) -> T:
        """Run the world until `main` is done, then end every process.

        Raises:
            SimulationDeadlock: nothing can happen any more, but `main` waits.
            SimulationTimeout: `limit` virtual seconds passed.
            AssertionError: a process had an exception that nobody caught.
        """
        before = swap_running(None)
        try:
            task = self._main.loop.create_task(main, name="main")
            self.kernel.run(task.done, limit=limit)
            errors = [(p, e) for p in self._processes for e in p.loop.errors]
        finally:
            self._end()
            swap_running(before)
        result = task.result()
        if errors:
            process, context = errors[0]
            error = context.get("exception")
            raise AssertionError(f"{process}: unhandled {context.get('message')}") from error
        return result

    def _end(self) -> None:
        """End every process without running its work or reporting its errors."""
        for process in self._processes:
            process.loop.bury()
        # No loop: the clean-up of one coroutine would start others, which nobody would run or close.
        swap_running(None)
        for process in self._processes:
            for task in list(process.loop.tasks):
                with suppress(BaseException):
                    _close(task.get_coro())


def _close(coroutine: Any) -> None:  # Any: what a task runs
    """Close a coroutine. If it never began, close its arguments too, which nobody will await."""
    if (
        inspect.iscoroutine(coroutine)
        and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
    ):
        for argument in filter(inspect.iscoroutine, inspect.getcoroutinelocals(coroutine).values()):
            argument.close()
    coroutine.close()


def run_simulation(
    seed: int | str,
    scenario: Callable[[World], Awaitable[T]],
    *,
    limit: float = LIMIT,
) -> T:
    """Run `scenario` in a fresh world of that seed and return its result."""
    world = World(seed)

    async def main() -> T:
        return await scenario(world)

    return world.run(main(), limit=limit)
