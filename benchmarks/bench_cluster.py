"""A cluster beside redis-py with hiredis on redis-server: `python benchmarks/bench_cluster.py`.

Three members with two replicas run in processes of their own, on uvloop, and seal their streams. This process
is their client. The two sides take turns, and a ratio is the median of the rounds' ratios. Redis has a
replica, and only the blocking `set` waits for it. The calls go round 6,000 keys with values of 100 bytes, so
reads find the rows that a member remembers.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import logging
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import redis
import redis.asyncio
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tests.ports import free_port

import cache
from cache.cluster import ClusterClient, ClusterConfig, Node
from cache.store.folder import Place

VALUE = b"v" * 100
KEYS = [f"product:{number}" for number in range(6000)]
PARTS = ("rates", "kills", "copies")

Round = Callable[[float], int]
"""Makes calls for some seconds, and returns their number."""


def serve(port: int, peers: list[str], folder: str | None, pipe: Connection) -> None:
    """Run a member, from the moment that the pipe says so."""

    async def run() -> None:
        place = Place.of(str(port), folder, None, 60.0) if folder else None
        config = ClusterConfig.lan(bind=f"127.0.0.1:{port}", peers=tuple(peers), replica_count=2)
        async with Node(config, place=place) as node:
            pipe.send(node.id)
            await node.wait_closed()

    logging.disable(logging.WARNING)  # Each kill would be reported.
    pipe.send(None)
    pipe.recv()
    uvloop.run(run())


class Cluster(ExitStack):
    """Members in processes. With `has_workers`, their stores are files that workers could read."""

    def __init__(self, size: int, *, has_workers: bool = False) -> None:
        super().__init__()
        self.processes: dict[str, Any] = {}
        self.peers: list[str] = []
        self._folder = None
        if has_workers:
            self._folder = self.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        for start in [self.prepare() for _ in range(size)]:
            start()()
        self.users = cache.SyncCache(self.client().map("users"))
        self.callback(self.users.close)
        self.users.set_many(dict.fromkeys(KEYS, VALUE))
        while not self.is_settled():
            time.sleep(0.1)

    def client(self) -> ClusterClient:
        """Return a new client."""
        return ClusterClient(self.peers)

    def prepare(self) -> Callable[[], Callable[[], None]]:
        """Start a process. Return a function that lets it join, and returns one that waits for that."""
        port, context = free_port(), multiprocessing.get_context("spawn")
        self.peers.append(f"127.0.0.1:{port}")
        pipe, theirs = context.Pipe()
        process = context.Process(target=serve, args=(port, self.peers[:1], self._folder, theirs))
        process.start()
        self.callback(process.join)
        self.callback(process.kill)

        def join() -> Callable[[], None]:
            pipe.recv()
            pipe.send(None)
            return lambda: self.processes.update({pipe.recv(): process})

        return join

    def is_settled(self) -> bool:
        """Return whether all members have joined, and all copies have ended."""

        async def ask() -> bool:
            async with self.client() as client:
                status = await client.member(self.peers[0]).inspect("status")
                return status["settled"] and status["members"] == len(self.peers)

        return asyncio.run(ask())

    def keys_of(self, member: str) -> list[str]:
        """Return the keys that a member owns."""
        self.users.get_many(KEYS)  # This brings the latest routes.
        return [key for key in KEYS if self.users.cache.owner_of(key) == member]


@contextmanager
def redis_server(*options: str) -> Iterator[tuple[int, int]]:
    """Yield the port and the process id of a server."""
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        command += ["--dir", folder, "--repl-diskless-sync-delay", "0", *options]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
            try:
                next(line for line in server.stdout if "Ready to accept" in line)
                yield port, server.pid
            finally:
                server.kill()


def blocking(call: Callable[[Any], object], arguments: list[Any]) -> Round:
    def run(seconds: float) -> int:
        count, until = 0, time.monotonic() + seconds
        while time.monotonic() < until:
            for argument in itertools.islice(cycle, 20):
                call(argument)
            count += 20
        return count

    cycle = itertools.cycle(arguments)
    return run


def concurrent(
    runner: asyncio.Runner, call: Callable[[Any], Awaitable[object]], arguments: list[Any]
) -> Round:
    async def work(until: float) -> int:
        count = 0
        while time.monotonic() < until:
            await call(next(cycle))
            count += 1
        return count

    async def run(until: float) -> int:
        return sum(await asyncio.gather(*(work(until) for _ in range(64))))

    cycle = itertools.cycle(arguments)
    return lambda seconds: runner.run(run(time.monotonic() + seconds))


def processor_seconds(pids: list[int]) -> float:
    return sum(int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) for pid in pids) / 1e9


def compare(
    options: argparse.Namespace, row: str, bar: float | None, *sides: tuple[Round, list[int]]
) -> None:
    """Print a row. Each side has its rounds, and the process ids of its servers."""
    figures: list[list[tuple[float, float, float]]] = [[], []]
    for run, _ in sides:
        run(options.seconds)
    for _ in range(options.rounds):
        for (run, pids), found in zip(sides, figures, strict=True):
            began, own, others = time.monotonic(), time.process_time(), processor_seconds(pids)
            count = run(options.seconds)
            spent = time.process_time() - own, processor_seconds(pids) - others
            found.append((count / (time.monotonic() - began), *(one / count for one in spent)))
    ratios = [ours[0] / theirs[0] for theirs, ours in zip(*figures, strict=True)]
    medians = [map(statistics.median, zip(*found, strict=True)) for found in figures]
    cells = [f"{rate:,.0f} ({own * 1e6:.1f} + {others * 1e6:.1f})" for rate, own, others in medians]
    print(
        f"| {row} | {' | '.join(cells)} | {statistics.median(ratios):.2f}"
        f" | {min(ratios):.2f} to {max(ratios):.2f} | {bar or ''} |",
        flush=True,
    )


def measure_rates(options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        port, primary = stack.enter_context(redis_server())
        _, replica = stack.enter_context(redis_server("--replicaof", "127.0.0.1", str(port)))
        cluster = stack.enter_context(Cluster(3, has_workers=options.files))
        runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
        theirs, their_async = redis.Redis(port=port), redis.asyncio.Redis(port=port)
        stack.callback(lambda: runner.run(their_async.aclose()))
        theirs.mset(dict.fromkeys(KEYS, VALUE))
        assert theirs.wait(1, 20_000) == 1, "the replica has not connected"
        ours, our_async = cluster.users, cluster.users.cache
        remote = cluster.keys_of(next(iter(cluster.processes)))
        batches = [KEYS[first : first + 100] for first in range(0, len(KEYS), 100)]
        # Each write changes its row, because SQLite skips the pages that stay the same.
        values = itertools.cycle([bytes([number]) * 100 for number in range(251)])

        def sets(client: Any) -> Callable[[str], Any]:
            return lambda key: client.set(key, next(values))

        def set_and_wait(key: str) -> object:
            return theirs.set(key, next(values)) and theirs.wait(1, 0)

        def together(*calls: Any, keys: list[str]) -> list[Round]:
            return [concurrent(runner, call, keys) for call in calls]

        gets, writes = (their_async.get, our_async.get), (sets(their_async), sets(our_async))
        rows = {
            "blocking get": (1.5, blocking(theirs.get, remote), blocking(ours.get, remote)),
            "blocking set with a backup": (
                1.2,
                *(blocking(call, remote) for call in (set_and_wait, sets(ours))),
            ),
            "64 async gets, one owner": (13, *together(*gets, keys=remote)),
            "64 async gets, three owners": (None, *together(*gets, keys=KEYS)),
            "64 async sets with a backup, one owner": (4, *together(*writes, keys=remote)),
            "64 async sets with a backup, three owners": (None, *together(*writes, keys=KEYS)),
            "blocking get_many of 100, three owners": (
                1.2,
                *(blocking(call, batches) for call in (theirs.mget, ours.get_many)),
            ),
        }
        print("Calls per second, and the processor time of one in µs (caller + servers):\n")
        print("| | Redis | cluster | ratio | rounds | bar |\n" + "| --- " * 6 + "|")
        members = [process.pid for process in cluster.processes.values()]
        for row, (bar, their_round, our_round) in rows.items():
            if options.only in row:
                compare(options, row, bar, (their_round, [primary, replica]), (our_round, members))


def seconds_after_kill(index: int, *, has_workers: bool) -> float:
    """Return the time from a kill of a member until a write of its keys is acknowledged."""
    with Cluster(3, has_workers=has_workers) as cluster:
        member, process = list(cluster.processes.items())[index]
        keys = cluster.keys_of(member)
        cluster.users.set(keys[0], VALUE)
        began = time.monotonic()
        process.kill()
        cluster.users.set(keys[0], b"new")
        seconds = time.monotonic() - began
        assert len(cluster.users.get_many(keys)) == len(keys), "a key was lost"
        return seconds


def measure_kills() -> None:
    for has_workers, bar in ((False, "0.1 s"), (True, "the lease of 1 s plus 0.1 s")):
        seconds = sorted(seconds_after_kill(index, has_workers=has_workers) for index in range(3))
        print(
            f"\nFrom a kill to the first write, {'with' if has_workers else 'without'} workers, for each"
            f" member: {', '.join(f'{one:.3f}' for one in seconds)} s (bar: {bar})",
            flush=True,
        )


def slow_read(cluster: Cluster, is_over: Callable[[], bool]) -> float:
    """Return the p99 of sequential reads. They go on in steps of a quarter second until `is_over`."""
    times, keys = [], itertools.cycle(KEYS)
    while not times or not is_over():
        until = time.perf_counter() + 0.25
        while (began := time.perf_counter()) < until:
            cluster.users.get(next(keys))
            times.append(time.perf_counter() - began)
    return statistics.quantiles(times, n=100)[-1]


def measure_copies(options: argparse.Namespace) -> None:
    with Cluster(3, has_workers=options.files) as cluster:
        cluster.users.set_many({f"filler:{number}": VALUE for number in range(options.entries)})
        join = cluster.prepare()
        time.sleep(3)  # The new process imports its modules.
        until = time.monotonic() + 3
        rest = slow_read(cluster, lambda: time.monotonic() > until)
        began = time.monotonic()
        join()()
        busy = slow_read(cluster, cluster.is_settled)
        print(
            f"\np99 of a read: {rest * 1e6:.0f} µs at rest, and {busy * 1e6:.0f} µs in the"
            f" {time.monotonic() - began:.1f} s in which a fourth member gets its share of"
            f" {options.entries:,} entries: {busy / rest:.1f} times (bar: at most 3)"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="*", choices=PARTS, default=PARTS)
    parser.add_argument("--only", default="", help="only the rates whose row contains this text")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.5, help="of each side in each round")
    parser.add_argument("--entries", type=int, default=100_000, help="when a member joins")
    parser.add_argument("--files", action="store_true", help="stores in files, as with workers")
    options = parser.parse_args()
    assert redis.utils.HIREDIS_AVAILABLE, "install hiredis, or the comparison is unfair"
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}\n")
    if "rates" in options.parts:
        measure_rates(options)
    if "kills" in options.parts:
        measure_kills()
    if "copies" in options.parts:
        measure_copies(options)


if __name__ == "__main__":
    main()
