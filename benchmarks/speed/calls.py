"""Single calls and batches of one member, against Redis, a bare echo and a dict."""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack
from typing import Any, Final

from benchmarks.bars import Bar, ratios
from benchmarks.bench_local import Round, alternate, await_each, call_each
from benchmarks.bench_map import KEYS, VALUE, Side, batch_of, start_contest
from benchmarks.rivals import awaited, blocking
from benchmarks.speed.report import Report
from benchmarks.support import Operation, pin
from benchmarks.workers import ROOT
from cache.cluster.maps import DistributedMap

LARGE: Final = b"v" * 2**20
LARGE_COUNT: Final = 16
LOOKUPS: Final = 10_000
"""Reads of scattered keys in one round of the in-process measurements."""

WAYS: Final = {"here": "no await", "awaited": "awaited"}
BLOCKING_RIVALS: Final = ("cachetools TTLCache", "theine Cache", "dogpile.cache memory")
"""The pure Python caches to compare with. `bench_local.py` also measures compiled ones."""


async def measure(report: Report) -> None:
    """Measure all calls. On asyncio's loop measure only single calls, where the loop matters most."""
    placement, loop = report.arguments.placement, report.arguments.loop
    async with AsyncExitStack() as stack:
        one, two, redis = await start_contest(stack, placement, loop=loop)
        echo = await start_echo(stack, placement, loop)
        await remote_reads(report, one, redis, echo)
        await writes(report, two, redis)
        if loop == "asyncio":
            return
        await batches(report, one, two, redis)
        await owned_reads(report, one, two)
        await large_values(report, one, redis)


async def remote_reads(report: Report, one: Side, redis: Any, echo: Operation) -> None:
    """Measure single reads of keys that another member owns."""
    ours, theirs = _get(one), _redis_get(redis)
    for in_flight, limit in ((1, 2.0), (64, 15.0), (512, 15.0)):
        bar = Bar(f"remote get, {in_flight} in flight, against redis.asyncio", limit)
        await report.contest(bar, ours, theirs, in_flight=in_flight)
    bar = Bar("remote get, 1 in flight, round trips of a bare echo", 1.8, is_least=False)
    await report.contest(bar, echo, ours)


def _get(side: Side) -> Operation:
    async def get(n: int) -> None:
        await side.users.get(side.remote[n % len(side.remote)])

    return get


def _redis_get(redis: Any) -> Operation:  # Any: no types that strict mode accepts
    async def get(n: int) -> None:
        await redis.get(KEYS[n % len(KEYS)])

    return get


async def batches(report: Report, one: Side, two: Side, redis: Any) -> None:
    """Measure reads of 100 keys at a time."""

    async def one_owner(n: int) -> None:
        await one.users.get_many(batch_of(one.remote, n))

    async def three_members(n: int) -> None:
        await two.users.get_many(batch_of(KEYS, n))

    async def theirs(n: int) -> None:
        await redis.mget(batch_of(KEYS, n))

    bar = Bar("get_many of 100, one owner, against MGET", 1.0)
    await report.contest(bar, one_owner, theirs)
    bar = Bar("get_many of 100, three members, against MGET", 1.2)
    await report.contest(bar, three_members, theirs)


async def writes(report: Report, two: Side, redis: Any) -> None:
    """Measure writes with one synchronous backup, against Redis without a backup."""

    async def ours(n: int) -> None:
        await two.users.set(two.remote[n % len(two.remote)], VALUE)

    async def theirs(n: int) -> None:
        await redis.set(KEYS[n % len(KEYS)], VALUE)

    bar = Bar("set with a copy, 64 in flight, against SET without", 2.5)
    await report.contest(bar, ours, theirs, in_flight=64)


async def large_values(report: Report, one: Side, redis: Any) -> None:
    """Measure reads of 1 MiB values."""
    names = one.remote[:LARGE_COUNT]
    for name in names:
        await one.users.set(name, LARGE)
        await redis.set(f"large:{name}", LARGE)

    async def ours(n: int) -> None:
        await one.users.get(names[n % LARGE_COUNT])

    async def theirs(n: int) -> None:
        await redis.get(f"large:{names[n % LARGE_COUNT]}")

    bar = Bar("get of 1 MiB, 8 in flight, against redis.asyncio", 1.3)
    await report.contest(bar, ours, theirs, in_flight=8)


async def owned_reads(report: Report, one: Side, two: Side) -> None:
    """Measure reads of owned keys, against a dict with the same keys and in-process caches."""
    keys, twice = scattered(one.owned), scattered(two.owned)
    items = dict.fromkeys(keys, VALUE)

    once, doubled = await_each(one.users.get), await_each(two.users.get)
    rounds: dict[str, Round] = {
        "dict": call_each(items.get),
        "here": here_each(one.users),
        "awaited": once,
    }
    with blocking(items) as found:
        plain = {name: call_each(get) for name, get in found.items() if name in BLOCKING_RIVALS}
        slow = {name: await_each(get) for name, get in (await awaited(items)).items()}
        times = await alternate({**rounds, **plain, **slow}, keys, 3 * report.arguments.rounds)
    cost = "cost of dict.get"
    for what, limit in (("here", 9), ("awaited", 12)):
        bar = Bar(f"owned get, {WAYS[what]}, {cost}", limit, is_least=False)
        report.note(bar, ratios(times[what], times["dict"]))
    for what, rivals in (("here", plain), ("awaited", slow)):
        for name in rivals:
            bar = Bar(f"owned get, {WAYS[what]}, cost of {name}", 1.0, is_least=False)
            report.note(bar, ratios(times[what], times[name]))
    # This pair runs separately, so that each side finds the processor's caches as the other leaves them.
    pair: dict[str, Round] = {"one": once, "two": lambda _: doubled(twice)}
    times = await alternate(pair, keys, 3 * report.arguments.rounds)
    bar = Bar("owned get with two copies, cost of one", 1.05, is_least=False)
    report.note(bar, ratios(times["two"], times["one"]))


def here_each(users: DistributedMap[bytes]) -> Round:
    """Return a round that reads owned keys without a coroutine."""

    def run(keys: list[str]) -> None:
        get = users.read_here
        for key in keys:
            get(key, b"")

    return run


def scattered(keys: list[str]) -> list[str]:
    """Return `LOOKUPS` of the keys, in a different order than they were written."""
    return [keys[(number * 7919) % len(keys)] for number in range(LOOKUPS)]


class Echo(asyncio.Protocol):
    """The server or client end of an echo connection."""

    def __init__(self) -> None:
        self.waiting: asyncio.Future[bytes] | None = None
        self.stream: Any = None  # Any: the event loop's own class

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the stream."""
        self.stream = transport

    def data_received(self, data: bytes) -> None:
        """Echo `data` on the server, or resolve the waiting future on the client."""
        if self.waiting is None:
            self.stream.write(data)
        else:
            self.waiting.set_result(data)


ECHO_SERVER: Final = """
import asyncio, sys
from benchmarks.speed.calls import Echo
from benchmarks.support import run
async def main():
    server = await asyncio.get_running_loop().create_server(Echo, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()
run(main(), loop=sys.argv[1])
"""


async def start_echo(stack: AsyncExitStack, placement: str, loop_name: str) -> Operation:
    """Start an echo server process; return an operation that makes one round trip of 112 bytes."""
    process = await asyncio.create_subprocess_exec(
        *[sys.executable, "-c", ECHO_SERVER, loop_name], stdout=asyncio.subprocess.PIPE, cwd=ROOT
    )

    async def stop() -> None:
        process.kill()
        await process.wait()

    stack.push_async_callback(stop)
    pin(process.pid, placement, index=1)
    assert process.stdout is not None
    port = int(await process.stdout.readline())
    loop = asyncio.get_running_loop()
    stream, end = await loop.create_connection(Echo, "127.0.0.1", port)
    stack.callback(stream.close)
    message = b"e" * 112

    async def echo(_: int) -> None:
        end.waiting = loop.create_future()
        stream.write(message)
        await end.waiting

    return echo
