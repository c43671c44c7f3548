"""Each operation on a map with a store gives the answer, and leaves the row, that a simple model predicts."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster.config import LimitsConfig, StoreConfig
from cache.cluster.placement.table import map_seed, partition_of
from cache.cluster.resp import processors
from cache.cluster.stores.retries import Retries
from cache.codec import encode_key
from cache.errors import BatchError, IndeterminateError, OverloadedError, StoreError
from cache.flights import Loaded
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of, run_on

# Any: maps, their values and their settings, in the whole file.
SAME = object()
"""The operation does not write the row."""

MODES = [*product(["through", "behind"], [True, False]), (None, True)]
"""(write, read)."""

STATES = {"cached": (7, 7), "stored": (None, 7), "changed": (7, 8), "absent": (None, None)}
"""(value in memory, row)."""


async def _piped(users: Any, name: str, *arguments: Any) -> Any:
    async with users.pipeline() as pipeline:
        pending = getattr(pipeline, name)(*arguments)
    return pending.result()


async def _count(found: Awaitable[Any]) -> int:
    return len(await found)


async def _cached(users: Any, key: str) -> Any:
    async def two() -> int:
        return 2

    return await users.cached(key=lambda: key, timeout=None)(two)()


async def _entry_value(users: Any, key: str) -> Any:
    entry = await users.get_entry(key)
    return entry and entry.value


async def _set_if_version(users: Any, key: str) -> Any:
    entry = await users.get_entry(key)
    return entry is not None and await users.set(key, 2, if_version=entry.version)


def _set_and_touch(entry: Any) -> None:
    entry.set(2)
    entry.touch(99)


OPERATIONS: dict[str, tuple[Callable[[Any, str], Any], Callable[[Any], tuple[Any, Any]]]] = {
    "get": (lambda m, k: m.get(k), lambda v: (v, SAME)),
    "get_many": (lambda m, k: _count(m.get_many([k])), lambda v: (bool(v), SAME)),
    "exists": (lambda m, k: m.exists(k), lambda v: (bool(v), SAME)),
    "get_or_set": (lambda m, k: m.get_or_set(k, lambda: 2), lambda v: (v or 2, SAME)),
    "with ttl": (lambda m, k: m.get_or_set(k, lambda: 2, ttl=99), lambda v: (v or 2, SAME)),
    "cached": (_cached, lambda v: (v or 2, SAME)),
    "get_entry": (_entry_value, lambda v: (v, SAME)),
    "if_absent": (lambda m, k: m.set(k, 2, if_absent=True), lambda v: (not v, SAME if v else 2)),
    "if_present": (
        lambda m, k: m.set(k, 2, if_present=True),
        lambda v: (bool(v), 2 if v else SAME),
    ),
    "if_version": (_set_if_version, lambda v: (bool(v), 2 if v else SAME)),
    "refresh": (
        lambda m, k: m.get_or_set(k, lambda: 2, min_ttl=math.inf),
        lambda v: (v or 2, SAME),
    ),
    "touch": (lambda m, k: m.touch(k, 99), lambda v: (bool(v), SAME)),
    "persist": (lambda m, k: m.persist(k), lambda v: (bool(v), SAME)),
    "set": (lambda m, k: m.set(k, 2), lambda _: (True, 2)),
    "set_many": (lambda m, k: m.set_many({k: 2}), lambda _: (None, 2)),
    "add": (lambda m, k: m.add(k, 2), lambda v: (not v, SAME if v else 2)),
    "replace": (lambda m, k: m.replace(k, 2), lambda v: (bool(v), 2 if v else SAME)),
    "same value": (lambda m, k: m.replace(k, 7), lambda v: (bool(v), 7 if v else SAME)),
    "compare": (lambda m, k: m.compare_and_set(k, 7, 2), lambda v: (bool(v), 2 if v else SAME)),
    "get_and_set": (lambda m, k: m.get_and_set(k, 2), lambda v: (v, 2)),
    "incr": (lambda m, k: m.incr(k), lambda v: ((v or 0) + 1,) * 2),
    "decr": (lambda m, k: m.decr(k, 0.5), lambda v: ((v or 0) - 0.5,) * 2),
    "delete": (lambda m, k: m.delete(k), lambda v: (bool(v), None)),
    "delete_many": (lambda m, k: m.delete_many([k]), lambda v: (bool(v), None)),
    "pop": (lambda m, k: m.pop(k), lambda v: (v, None)),
    "piped touch": (lambda m, k: _piped(m, "touch", k, 99), lambda v: (bool(v), SAME)),
    "piped incr": (lambda m, k: _piped(m, "incr", k), lambda v: ((v or 0) + 1,) * 2),
    "execute": (lambda m, k: m.execute(k, "_set_and_touch"), lambda _: (None, 2)),
    "EXPIRE": (lambda m, k: m.execute(k, "expire", 99, ""), lambda v: (bool(v), SAME)),
    "PERSIST": (lambda m, k: m.execute(k, "persist"), lambda _: (0, SAME)),
    "APPEND": (
        lambda m, k: m.execute(k, "append", b"x", 99),
        lambda v: (2, b"7x") if v else (1, b"x"),
    ),
    "GETEX": (lambda m, k: m.execute(k, "get_and_expire", 99), lambda v: (v and b"7", SAME)),
}
"""The call, and its model: from the value that it sees to (answer, new row)."""


def _run(scenario: Callable[..., Any], limit: int | None = None, **options: Any) -> None:
    store = RecordingStore()

    async def run(cluster: TestCluster) -> None:
        functions: list[Any] = [_set_and_touch, processors.expire, processors.get_and_expire]
        functions += [processors.persist, processors.append]
        for index, function in product(range(2), functions):
            node_of(cluster, index).register_processor(function.__name__, function)
        await run_on(cluster, 0, lambda: scenario(cluster, node_of(cluster, 0), store))

    stores = {"users": StoreConfig(store=store, timeout=4.0, **options)}
    limits = LimitsConfig(memory_bytes_max=limit)
    run_cluster(
        run, size=2, seed=1, partition_count=8, stores=stores, limits=limits, operation_timeout=20.0
    )


def _model(
    name: str, state: str, *, write: str | None, read: bool, is_down: bool
) -> tuple[Any, Any]:
    cached, row = STATES[state]
    cached = None if name == "refresh" else cached
    loads = read and cached is None and name not in ("set", "set_many")
    answer, written = OPERATIONS[name][1](row if loads else cached)
    if is_down and (loads or (write == "through" and written is not SAME)):
        return 2 if name == "cached" else StoreError, row  # The decorator then calls its function.
    return answer, row if written is SAME or write is None else written


@pytest.mark.slow
@pytest.mark.parametrize("health", ["healthy", "slow", "down"])
@pytest.mark.parametrize(("write", "read"), MODES)
def test_operations_match_the_model(write: str | None, read: bool, health: str) -> None:
    """The row is cached, only in the store, changed by another program, or absent."""

    async def scenario(cluster: TestCluster, node: Any, store: RecordingStore) -> None:
        users, is_down = node.map("users"), health == "down"
        cases = {f"{name}/{state}": (name, state) for name, state in product(OPERATIONS, STATES)}
        await users.set_many({key: 7 for key, (_, state) in cases.items() if STATES[state][0]})
        await cluster.sleep(3)
        store.rows = {key: STATES[state][1] for key, (_, state) in cases.items()}
        store.before, store.is_down = 3.0 * (health == "slow"), is_down
        calls = [OPERATIONS[name][0](users, key) for key, (name, _) in cases.items()]
        answers = await asyncio.gather(*calls, return_exceptions=True)
        store.before, store.is_down = 0.0, False
        await cluster.sleep(10)
        for (key, case), answer in zip(cases.items(), answers, strict=True):
            found = StoreError if isinstance(answer, StoreError | BatchError) else answer
            assert _model(*case, write=write, read=read, is_down=is_down) == (
                found,
                store.rows.get(key),
            ), key

    _run(scenario, write=write, read=read)


@pytest.mark.parametrize(("write", "read"), MODES)
def test_clear_deletes_only_the_rows_in_memory(write: str | None, read: bool) -> None:
    """A read-only store keeps all rows."""

    async def scenario(cluster: TestCluster, node: Any, store: RecordingStore) -> None:
        users, rows = node.map("users"), {"cached": 7, "stored": 7, "changed": 8}
        await users.set_many({"cached": 7, "changed": 7})
        await cluster.sleep(3)
        store.rows.update(rows.items())
        await users.clear(delete_rows=True)
        await cluster.sleep(3)
        assert (0, {"stored": 7} if write else rows) == (await users.size(), store.rows)

    _run(scenario, write=write, read=read)


@pytest.mark.parametrize("min_ttl", [0, 1, math.inf])
@pytest.mark.parametrize("write", ["through", "behind", None])
def test_a_row_gets_the_ttl_and_tags_of_get_or_set(write: str | None, min_ttl: float) -> None:
    """The store's own time to live wins, and its tags stay."""

    async def scenario(cluster: TestCluster, node: Any, store: RecordingStore) -> None:
        users = node.map("users")
        for key in range(8):
            store.rows[key] = 7 if key else Loaded(7, ttl=50, tags=("own",))
            assert 7 == await users.get_or_set(key, lambda: 2, ttl=10, tags=["t"], min_ttl=min_ttl)
            assert pytest.approx(10 if key else 50, abs=1) == await users.ttl(key)
        assert (1, 7) == (await users.invalidate_tags("own"), await users.invalidate_tags("t"))

    _run(scenario, write=write)


def test_a_value_from_the_queue_expires() -> None:
    """A later change of the row becomes visible."""

    async def scenario(cluster: TestCluster, node: Any, store: RecordingStore) -> None:
        users = node.map("users")
        await users.set("ada", 1, ttl=0.1)
        await cluster.sleep(0.2)
        assert (1, []) == (await users.get("ada"), store.loads)
        await cluster.sleep(6)
        store.rows["ada"] = 2
        assert 2 == await users.get("ada")

    _run(scenario, write="behind", delay=5.0)


def test_a_blocked_write_names_the_earlier_one() -> None:
    """The store's error is about the earlier value."""

    async def scenario(cluster: TestCluster, node: Any, store: RecordingStore) -> None:
        store.before = 9.0
        with pytest.raises(IndeterminateError):
            await node.map("users").set("ada", 1)
        store.before, store.is_down = 0.0, True
        await cluster.sleep(30)
        with pytest.raises(StoreError, match="an earlier write"):
            await node.map("users").set("ada", 2)

    _run(scenario)


def test_a_full_queue_leaves_memory_for_other_maps() -> None:
    """Only the map whose store is down rejects writes."""

    async def scenario(cluster: TestCluster, node: Any, store: RecordingStore) -> None:
        async def fill() -> None:
            for key in range(200):
                await node.map("users").set(key, bytes(50_000))

        store.is_down = True
        with pytest.raises(OverloadedError, match="wait for its store"):
            await fill()
        assert await node.map("other").set(1, 1)
        store.is_down = False

    _run(scenario, limit=4 << 20, write="behind")


@pytest.mark.parametrize("bound", [{"limit": 4 << 20}, {"queue_max": 16}], ids=["bytes", "keys"])
def test_a_full_queue_is_flushed_before_its_delay(bound: dict[str, Any]) -> None:
    """The queue fills before a batch does, and the delay is longer than a caller waits."""

    async def scenario(cluster: TestCluster, node: Any, store: RecordingStore) -> None:
        for key in range(60):
            await node.map("users").set(key, bytes(50_000))

        assert store.rows

    _run(scenario, write="behind", delay=60.0, **bound)


def test_a_queue_of_backups_does_not_keep_writers_waiting() -> None:
    """Member 0 holds the writes of two other owners, and cannot flush them. Their queues are not full."""
    stores = {"users": StoreConfig(store=RecordingStore(), write="behind", delay=60, queue_max=16)}

    async def scenario(cluster: TestCluster) -> None:
        node = node_of(cluster, 0)
        rows, seed = node._services.replication.partitions.table.rows, map_seed("users")
        keys = [(key, rows[partition_of(encode_key(key), seed, 16)].replicas) for key in range(200)]
        backups = [key for key, replicas in keys if node.id in replicas[1:]]
        own = next(key for key, replicas in keys if node.id == replicas[0])

        for key in [*backups[:16], own]:
            await cluster.member(0).map("users").set(key, 1)

        assert 1 == await cluster.member(0).map("users").get(own)

    run_cluster(scenario, size=3, seed=1, partition_count=16, stores=stores)


def test_a_queue_of_rejected_rows_is_not_retried_faster_when_writers_wait() -> None:
    """Only new writes are a reason to flush before the delay."""

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(dict.fromkeys(range(4), 1))
        await cluster.sleep(10)

        spy = patch.object(Retries, "round", autospec=True, side_effect=Retries.round)
        with spy as rounds, pytest.raises(OverloadedError):
            await users.set("new", 1)

        assert rounds.call_count < 10  # The caller waits for five delays.

    store = RecordingStore()
    stores = {"users": StoreConfig(store=store, write="behind", queue_max=4)}
    with patch.object(store, "store_many", side_effect=ValueError):
        run_cluster(scenario, size=1, seed=1, partition_count=1, stores=stores)


@pytest.mark.parametrize("remedy", ["set", "delete"])
def test_a_full_queue_is_flushed_once_a_rejected_row_is_corrected(remedy: str) -> None:
    """The warning `store.set_aside` recommends both remedies. The delay is longer than a caller waits."""

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        with patch.object(store, "store_many", side_effect=ValueError):
            await users.set("bad", 1)
            await cluster.sleep(35)

        await (users.set("bad", 2) if remedy == "set" else users.delete("bad"))

        assert await users.set("new", 1)

    store = RecordingStore()
    stores = {"users": StoreConfig(store=store, write="behind", delay=60, queue_max=1)}
    run_cluster(scenario, size=1, seed=1, partition_count=1, stores=stores)


def test_a_large_rejected_row_does_not_block_its_partition() -> None:
    """The row exceeds half of its partition's share. A much larger one still fills the queue."""

    class Narrow(RecordingStore):
        async def store_many(self, items: Any, versions: Any) -> None:
            if any(len(value) > 100 for value in items.values()):
                raise ValueError("too long")
            await super().store_many(items, versions)

    async def scenario(cluster: TestCluster) -> None:
        pages, users = cluster.member(0).map("pages"), cluster.member(0).map("users")
        await pages.set_many(dict.fromkeys(range(60), "x" * 10_000))
        await users.set("bad", "x" * 70_000)

        await users.set_many(dict.fromkeys(range(40), "good"))
        await cluster.sleep(5)
        assert 40 == len(store.rows)

        await users.set("bad", "x" * 140_000)
        with pytest.raises(BatchError, match="memory_bytes_max"):
            await users.set_many(dict.fromkeys(range(40), "later"))

    store, limits = Narrow(), LimitsConfig(memory_bytes_max=2**20)
    stores = {"users": StoreConfig(store=store, write="behind")}
    run_cluster(scenario, size=1, seed=1, partition_count=8, stores=stores, limits=limits)
