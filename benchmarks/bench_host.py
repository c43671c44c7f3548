"""The store of one host beside redis-py with hiredis on redis-server: `python benchmarks/bench_host.py`.

Four worker processes make each kind of call for a moment, on both sides in alternating rounds. A row is the
median of the rounds' ratios. The rows below the rates have one measurement for each side.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import pickle
import random
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

import redis
import redis.asyncio

import cache

VALUE = {"id": 1, "name": "x" * 60, "price": 12.5, "tags": ["a", "b"]}
KEYS = [f"product:{number}" for number in range(20_000)]
BLOCKING = ("first read", "repeated read", "miss", "first miss", "set", "set of a new key", "incr")
PAGES = [random.Random(number).randbytes(100_000) for number in range(7)]
ROWS = (
    *BLOCKING,
    "set of 100 kB",
    "nine reads to one write",
    "get_many of 50",
    "async set",
    "async incr",
)


class _OnRedis:
    """The calls of a cache, as an application writes them for redis-py."""

    def __init__(self, port: int) -> None:
        self.client, self.async_client = redis.Redis(port=port), redis.asyncio.Redis(port=port)
        self.incr, self.async_incr = self.client.incr, self.async_client.incr

    def get(self, key: str) -> object:
        return (value := self.client.get(key)) and pickle.loads(value)

    def get_many(self, keys: list[str]) -> list[object]:
        return [value and pickle.loads(value) for value in self.client.mget(keys)]

    def set(self, key: str, value: object, ttl: int) -> object:
        return self.client.set(key, pickle.dumps(value), ex=ttl)

    def async_set(self, key: str, value: object, ttl: int) -> Awaitable[object]:
        return self.async_client.set(key, pickle.dumps(value), ex=ttl)


class _OnStore:
    """The same calls on the store."""

    def __init__(self, url: str) -> None:
        blocking, awaited = cache.SyncCache.open(url), cache.open(url)
        self.get, self.get_many, self.set, self.incr = (
            blocking.get,
            blocking.get_many,
            blocking.set,
            blocking.incr,
        )
        self.async_set, self.async_incr = awaited.set, awaited.incr


def calls_of(
    side: _OnRedis | _OnStore, drawn: list[str], fresh: list[str], own: str
) -> dict[str, Callable[[int], Any]]:
    """Return the call of each row. `fresh` are keys that another process has just written."""
    return {
        "first read": lambda n: side.get(fresh[n]),
        "repeated read": lambda n: side.get(drawn[n]),
        "miss": lambda n: side.get("no" + drawn[n]),
        "first miss": lambda n: side.get(f"{own}:{n}"),
        "set": lambda n: side.set(drawn[n], {**VALUE, "id": n}, ttl=300),
        "set of a new key": lambda n: side.set(f"{own}:{n}", VALUE, ttl=300),
        "set of 100 kB": lambda n: side.set(f"page:{n % 200}", PAGES[n % 7], ttl=300),
        "incr": lambda n: side.incr(f"n{n % 100}"),
        "nine reads to one write": lambda n: (
            side.get(drawn[n]) if n % 10 else side.set(drawn[n], {**VALUE, "id": n}, ttl=300)
        ),
        "get_many of 50": lambda n: side.get_many(drawn[n : n + 50]),
        "async set": lambda n: side.async_set(drawn[n], {**VALUE, "id": n}, ttl=300),
        "async incr": lambda n: side.async_incr(f"n{n % 100}"),
    }


async def count_calls(
    call: Callable[..., Any], seconds: float, most: int, *, is_async: bool
) -> int:
    count, deadline = 0, time.monotonic() + seconds
    while time.monotonic() < deadline and count < most:
        for number in range(count, count + 20):
            result = call(number % 199_000)
            if is_async:
                await result
        count += 20
    return count


def work(
    number: int,
    options: argparse.Namespace,
    barrier: Barrier,
    results: Queue[Any],
    port: int,
    url: str,
) -> None:
    sides = _OnRedis(port), _OnStore(url)
    drawn = random.Random(options.seed + number).choices(KEYS, k=200_000)
    fresh = random.Random(options.seed - number).sample(KEYS, len(KEYS))
    with asyncio.Runner() as runner:
        for round_ in range(options.rounds):
            for row in options.rows:
                for side in sides:
                    barrier.wait()
                    if row == "first read" or (round_, row) == (0, options.rows[0]):
                        for key in KEYS[number :: options.workers]:
                            side.set(key, VALUE, ttl=300)
                    barrier.wait()
                    if row in ("repeated read", "get_many of 50") and side is sides[1]:
                        assert len(side.get_many(KEYS)) == len(KEYS)
                    call = calls_of(side, drawn, fresh, f"{row}:{round_}:{number}")[row]
                    most = len(fresh) if row == "first read" else sys.maxsize
                    barrier.wait()
                    began = time.monotonic()
                    count = runner.run(
                        count_calls(call, options.seconds, most, is_async="async" in row)
                    )
                    results.put((row, round_, side is sides[1], count, began, time.monotonic()))


def measure_rates(options: argparse.Namespace, port: int, url: str) -> None:
    barrier, results = multiprocessing.Barrier(options.workers), multiprocessing.Queue()
    arguments = [
        (number, options, barrier, results, port, url) for number in range(options.workers)
    ]
    workers = [multiprocessing.Process(target=work, args=one, daemon=True) for one in arguments]
    for worker in workers:
        worker.start()
    rates = {}
    for _ in range(2 * options.rounds * len(options.rows)):
        found = [results.get(timeout=120) for _ in workers]
        seconds = max(one[5] for one in found) - min(one[4] for one in found)
        rates[found[0][:3]] = sum(one[3] for one in found) / seconds
    print("| calls per second | Redis | store | ratio |\n| --- | --- | --- | --- |")
    for row in options.rows:
        theirs, ours = (
            [rates[row, n, side] for n in range(options.rounds)] for side in (False, True)
        )
        ratio = statistics.median(a / b for a, b in zip(ours, theirs, strict=True))
        print(
            f"| {row} | {statistics.median(theirs):,.0f} | {statistics.median(ours):,.0f} | {ratio:.1f} |"
        )


def resident_bytes(pid: int | str) -> int:
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return sum(int(size) for size in re.findall(r"^Pss_Anon: +(\d+)", rollup, re.MULTILINE)) * 1024


def seconds_of(call: Callable[..., Any]) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def whole_map_times(shop: cache.SyncCache[Any]) -> tuple[float, float]:
    def invalidate() -> float:
        shop.set_many({f"tagged:{number}": number for number in range(10)}, tags=["ten"])
        return seconds_of(lambda: shop.invalidate_tags("ten"))

    sizes = [seconds_of(shop.size) for _ in range(21)]
    return statistics.median(invalidate() for _ in range(21)), statistics.median(sizes)


def measure_million(
    count: int, server: subprocess.Popen[str], port: int, url: str, folder: str
) -> cache.SyncCache[Any]:
    """Print the memory of many entries, and the calls whose time must not grow with them."""
    client, shop = redis.Redis(port=port), cache.SyncCache.open(url)
    client.flushall()
    client.execute_command("MEMORY", "PURGE")
    empty, own_empty = resident_bytes(server.pid), resident_bytes("self")
    for first in range(0, count, 10_000):
        items = {f"product:{number}": b"x" * 100 for number in range(first, first + 10_000)}
        shop.set_many(items, ttl=3600)
        with client.pipeline(transaction=False) as batch:
            for key, value in items.items():
                batch.set(key, value, ex=3600)
            batch.execute()
        if not first:
            small = whole_map_times(shop)
    large = whole_map_times(shop)
    del items, batch
    files = sum(path.lstat().st_blocks * 512 for path in Path(folder).rglob("*"))
    ours, theirs = files + resident_bytes("self") - own_empty, resident_bytes(server.pid) - empty
    print(f"\nMemory for {count:,} entries of 100 bytes, files and process:", end=" ")
    print(f"{ours / 1e6:.0f} MB, and Redis {theirs / 1e6:.0f} MB: {ours / theirs:.2f}")
    for name, before, after in zip(("invalidate_tags of 10", "size"), small, large, strict=True):
        print(
            f"{name}: {before * 1e3:.2f} ms with 10,000 entries, {after * 1e3:.2f} ms with {count:,}"
        )
    return shop


WORKER = """
import sys, time, cache
began = time.perf_counter()
cache.SyncCache.open(sys.argv[1])
imported = time.perf_counter()
assert cache.SyncCache.open(sys.argv[1]).get("product:1")
print(imported - began, time.perf_counter() - imported, flush=True)
spent = time.process_time()
sys.stdin.read()
print(time.process_time() - spent)
"""


def start_worker(url: str) -> tuple[Any, ...]:
    command = [sys.executable, "-c", WORKER, url]
    worker = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    return worker, *map(float, worker.stdout.readline().split())


def measure_starts(shop: cache.SyncCache[Any], url: str) -> None:
    """Print the start of a process beside 32 others, and the slowest call while all of them are replaced."""
    workers = [start_worker(url) for _ in range(32 + 5)]
    imports, opening = (statistics.median(one[part] for one in workers[32:]) for part in (1, 2))
    print(
        f"Open and read beside 32 workers: {opening * 1e3:.1f} ms, after {imports * 1e3:.0f} ms of imports"
    )
    time.sleep(2)
    idle = sum(float(worker.communicate()[0]) for worker, *_ in workers[4:])
    print(f"Processor time of 33 idle workers in over two seconds: {idle * 1e3:.1f} ms")

    def slowest_call(until: Callable[[], bool]) -> float:
        slowest = 0.0
        while not until():
            slowest = max(slowest, seconds_of(lambda: shop.set("probe", shop.get("product:7"))))
            time.sleep(0.001)
        return slowest

    for name, script in (
        ("while other processes start", "import cache.backends.host"),
        ("in a reload", WORKER),
    ):
        command = [sys.executable, "-c", script, url]
        new = [
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
            for _ in range(4)
        ]
        for worker, *_ in workers[:4] if script is WORKER else ():
            worker.kill()
        slowest = slowest_call(lambda new=new: all(one.poll() is not None for one in new))
        print(f"Slowest read and write {name}: {slowest * 1e3:.1f} ms")


@contextmanager
def redis_server() -> Iterator[tuple[subprocess.Popen[str], int]]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            next(line for line in server.stdout if "Ready to accept" in line)
            yield server, port
        finally:
            server.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.5, help="of each side in each round")
    parser.add_argument("--seed", type=int, default=random.randrange(1000, 10**6))
    parser.add_argument("--rows", nargs="*", choices=ROWS, default=ROWS)
    parser.add_argument("--entries", type=int, default=1_000_000, help="0 measures only the rates")
    options = parser.parse_args()
    assert redis.utils.HIREDIS_AVAILABLE, "install hiredis, or the comparison is unfair"
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        if options.rows:
            with redis_server() as (_, port):
                measure_rates(options, port, f"cluster://siblings/rates?directory={folder}")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder, redis_server() as (server, port):
        if options.entries:
            url = f"cluster://siblings/million?directory={folder}"
            measure_starts(measure_million(options.entries, server, port, url, folder), url)


if __name__ == "__main__":
    main()
