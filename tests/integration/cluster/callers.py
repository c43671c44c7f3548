"""Callers of a simulated cluster, and ways to change that cluster under them."""

import asyncio
import functools
import inspect

import pytest

from cache.cluster import StoreConfig
from cache.testing import RecordingStore, run_cluster

KEYS = [f"key{number}" for number in range(40)]

CALLERS = pytest.mark.parametrize("kind", ["member", "lite", "client"])
CHANGES = pytest.mark.parametrize("change", ["join", "leave", "kill"])


def simulated(size=3, **config):
    """Run an async test with a `cluster`. It may have further parameters."""

    def decorate(scenario):
        names = scenario.__code__.co_varnames[1 : scenario.__code__.co_argcount]

        def test(**given):
            run = functools.partial(scenario, **given)
            run_cluster(run, size=size, partition_count=16, **config)

        test.__signature__ = inspect.Signature(
            [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names]
        )
        return pytest.mark.sim(test)

    return decorate


class Caller:
    """A member or a client. `await caller(work)` runs `work(map)` in its process."""

    def __init__(self, handle, **options):
        self.handle, self.index, self._options = handle, handle.index, options

    def __call__(self, work):
        async def run(process):
            result = work(process.map("m", **self._options))
            return await result if inspect.isawaitable(result) else result

        return self.handle.run(run)

    def start(self, work):
        return asyncio.ensure_future(self(work))


async def caller_of(cluster, kind, **options):
    """Return the first member, or a new process without data and without the application's code."""
    if kind == "client":
        return Caller(await cluster.client(), **options)
    if kind == "member":
        return Caller(cluster.member(0), **options)
    lite = await cluster.add_member(data=False, stores={})
    await cluster.wait_for_convergence()
    return Caller(lite, **options)


async def with_database(cluster, **options):
    """Start three members that share a database behind the map. Return it, and their setting."""
    database = RecordingStore()
    stores = {"m": StoreConfig(store=database, **options)}
    for _ in range(3):
        await cluster.add_member(stores=stores)
    await cluster.wait_for_convergence()
    return database, stores


async def key_of(cluster, index, keys=KEYS):
    """Return a key that a member owns."""
    member = cluster.member(index)
    return await Caller(member)(lambda m: next(one for one in keys if m.owner_of(one) == member.id))


async def make(cluster, change, index=1, **config):
    """Add a member, or take one away, and wait until the cluster has settled."""
    if change == "join":
        await cluster.add_member(**config)
    elif change == "leave":
        await cluster.remove_member(index)
    else:
        await cluster.kill(index)
    await cluster.wait_for_convergence()


async def until(cluster, condition, within=30):
    async def probe():
        return condition()

    await cluster.eventually(probe, within=within)


async def listed(items):
    return [item async for item in items]


async def collect(stream, into):
    async with stream:
        into.append("ready")
        async for item in stream:
            into.append(item)


async def listen(cluster, caller, open_stream):
    """Return a list that receives the items of a stream from now on."""
    items = []

    def begin(m):
        TASKS.add(task := asyncio.ensure_future(collect(open_stream(m), items)))
        task.add_done_callback(TASKS.discard)

    await caller(begin)
    await until(cluster, lambda: items)
    del items[0]
    return items


TASKS = set()
