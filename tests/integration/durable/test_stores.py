"""The contract of `Keeper` and `Records`, on every store."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
from msgspec.msgpack import encode

from cache.cli.dashboard_server import VisitedWork
from cache.cluster import ClusterConfig, Node
from cache.cluster.config import ConsistentConfig, RaftConfig
from cache.cluster.ids import Address
from cache.durable import App, AppConfig, Entity, Workers, signal
from cache.durable.errors import FencedError
from cache.durable.locations import OnCluster
from cache.durable.placement import Offer, Rank
from cache.durable.records import RUN, RunRecord, RunState, key_of
from cache.durable.store import SHARD_COUNT, ShardWrite, Store, shard_of
from cache.errors import NoQuorumError
from tests.integration.etcd_server import etcd_server
from tests.integration.waiting import eventually

pytestmark = pytest.mark.slow

CONFIG = AppConfig(session_ttl=30, operation_timeout=15)
"""A loaded machine must not end a lease."""

shared_only = pytest.mark.parametrize(
    "location", ["files", "raft", "postgresql", "etcd"], indirect=True
)


class Location:
    """Creates the apps and the stores of one application."""

    def __init__(self, create: Callable[[], App], stack: AsyncExitStack) -> None:
        self.create, self._stack = create, stack
        self._ports = itertools.count(1)

    async def open(self) -> Store:
        opened = await self.create()._location.open(CONFIG, is_worker=True)
        self._stack.push_async_callback(opened.store.close)
        return opened.store

    async def join(self, *, is_worker: bool = True, weight: int = 1) -> Store:
        store = await self.open()
        address = Address(f"127.0.0.1:{next(self._ports)}")
        await store.join(Offer(address, Rank.WORKER if is_worker else Rank.CALLER, weight))
        return store

    async def first(self) -> Store:
        await owns_all(store := await self.join())
        return store


@pytest.fixture(params=["memory", "files", "raft", "postgresql", "etcd"])
async def location(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Location]:
    name, kind = uuid.uuid4().hex, request.param
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for number in range(3 if kind == "raft" else 0):
            config = ClusterConfig.local(
                peers=tuple(node.address for node in nodes),
                data_dir=str(tmp_path / str(number)),
                partition_count=8,
                leave_timeout=0.1,
                consistent=ConsistentConfig(raft=RaftConfig(election_timeout_max=1.0)),
            )
            nodes.append(await stack.enter_async_context(Node(config)))
        turns, memory, keeper = itertools.cycle(nodes), App("local://")._location, None
        url = f"cluster://siblings/shop?data_dir={tmp_path}"
        if kind in ("postgresql", "etcd"):
            url = request.getfixturevalue("postgres").url
        if kind == "etcd":
            keeper = (await stack.enter_async_context(etcd_server(tmp_path))).url.replace(
                "http", "etcd"
            )

        def create() -> App:
            app = App(next(turns, url), CONFIG, name=name, keeper=keeper)
            app._location = memory if kind == "memory" else app._location
            return app

        yield Location(create, stack)


async def owns_all(store: Store) -> None:
    async def is_so() -> bool:
        return len(store.owned()) == SHARD_COUNT

    await eventually(is_so, within=60, what="a member that owns all shards")


async def give_unwanted(giver: Store, taker: Store) -> dict[int, int]:
    """Pass on the shards that `taker` should have; return their earlier tokens."""

    async def has_unwanted() -> bool:
        return bool(giver.unwanted())

    await eventually(has_unwanted, within=60, what="a plan with the new member")
    tokens = {shard: giver.owned()[shard] for shard in giver.unwanted()}
    await giver.give(tokens)

    async def has_them() -> bool:
        return taker.owned().keys() == tokens.keys()

    await eventually(has_them, within=60, what="the given shards at their new owner")
    return tokens


@shared_only
async def test_the_dashboard_sees_that_a_running_run_has_no_worker(location: Location) -> None:
    store, shard = await location.first(), shard_of("a")
    record = RunRecord("a", "order", 1, 0, None, False, 0.0, 0, 0.0, state=RunState.RUNNING)
    await store.write([ShardWrite(shard, store.owned()[shard], {key_of(RUN, "a"): encode(record)})])
    app = location.create()

    async with app._reading() as read:

        async def shows(running: int, *titles: str) -> bool:
            work = await app._board(read).read("work", {})
            return (running, *titles) == (work["running"], *(p["title"] for p in work["problems"]))

        assert await shows(1)
        await store.close()
        await eventually(lambda: shows(0, "No worker is running."), within=60, what="the problem")


async def test_the_dashboard_still_reads_after_a_change_that_came_first(tmp_path: Path) -> None:
    """A change starts the app and closes it again. The reader must not keep that app's store."""
    config = ClusterConfig.local(
        data_dir=str(tmp_path),
        partition_count=8,
        leave_timeout=0.1,
        consistent=ConsistentConfig.local(expected_size=1),
    )
    async with Node(config) as node, App(node, CONFIG, name="shop"), AsyncExitStack() as stack:
        app = App("local://", CONFIG)
        app._location = OnCluster(config.with_changes(peers=(node.address,)), "shop")
        work = VisitedWork(app, stack)

        await work.change("retry", {"causes": [], "until": 0})

        assert [] == await work.read("failed", {})


async def test_a_visitor_neither_fills_the_member_quorum_nor_waits_for_it(tmp_path: Path) -> None:
    consistent = ConsistentConfig.local(expected_size=1)
    config = ClusterConfig.local(
        partition_count=8, leave_timeout=0.1, member_quorum=2, consistent=consistent
    )

    async def is_alone() -> bool:
        return len(node.members()) == 1

    async def has_joined() -> bool:
        return len(node.members()) == 2

    async with Node(config.with_changes(data_dir=str(tmp_path))) as node:
        config = config.with_changes(peers=(node.address,))
        async with App(node, CONFIG, name="shop"):
            async with Node(
                config.with_changes(consistent=replace(consistent, votes=False))
            ) as lost:
                await lost.abort()
            await eventually(is_alone, within=60, what="the death")
            visitor = App("local://", CONFIG)
            visitor._location = OnCluster(config, "shop")

            await visitor.start(worker=False)

            try:
                await eventually(has_joined, within=60, what="the join")
                assert [] == (await visitor.report()).runs()
                with pytest.raises(NoQuorumError):
                    await node.map("users").set("key", 1)
            finally:
                await visitor.close()


async def test_records_are_stored_replaced_and_deleted(location: Location) -> None:
    store = await location.first()
    tokens, long_key = (
        {shard: store.owned()[shard] for shard in (0, 7, 255)},
        Random(0).randbytes(9000),
    )
    large = {bytes([number]): bytes([number]) * 700_000 for number in range(5)}

    await store.write([ShardWrite(0, tokens[0], {b"a": b"1", b"b": b"2", b"\0\xff": b""})])
    await store.write(
        [
            ShardWrite(0, tokens[0], {b"a": None, b"b": b"3", b"never": None, long_key: b"4"}),
            ShardWrite(7, tokens[7], dict(large)),
            ShardWrite(255, tokens[255], {}),
        ]
    )

    expected = {0: {b"b": b"3", b"\0\xff": b"", long_key: b"4"}, 7: large, 255: {}}
    assert expected == await store.read(tokens)
    assert {shard: {} for shard in range(SHARD_COUNT)} | expected == await (
        await location.open()
    ).read_all()


async def test_a_successor_has_the_records_and_higher_tokens(location: Location) -> None:
    old = await location.first()
    tokens = dict(old.owned())
    await old.write([ShardWrite(3, tokens[3], {b"key": b"value"})])

    await old.close()
    new = await location.first()

    assert all(token > tokens[shard] for shard, token in new.owned().items())
    assert {3: {b"key": b"value"}} == await new.read({3: new.owned()[3], 4: tokens[4]})


@shared_only
async def test_one_outdated_token_voids_a_whole_write(location: Location) -> None:
    old = await location.first()
    given = await give_unwanted(old, await location.join())
    lost, kept = min(given), min(old.owned())

    with pytest.raises(FencedError) as raised:
        await old.write(
            [
                ShardWrite(kept, old.owned()[kept], {b"a": b""}),
                ShardWrite(lost, given[lost], {b"b": b""}),
            ]
        )

    assert [lost] == list(raised.value.shards)
    assert not any((await old.read_all()).values())
    await old.write([ShardWrite(kept, old.owned()[kept], {b"a": b""})])


@shared_only
async def test_a_gift_with_an_outdated_token_changes_nothing(location: Location) -> None:
    old = await location.first()
    given = await give_unwanted(old, new := await location.join())
    tokens = dict(new.owned())

    await old.give(given)

    await new.write([ShardWrite(shard, token, {}) for shard, token in tokens.items()])


@shared_only
async def test_weights_divide_the_shards_and_a_caller_gets_none(location: Location) -> None:
    light = await location.first()
    caller = await location.join(is_worker=False)

    given = await give_unwanted(light, await location.join(weight=3))

    # The names are random. The share of 3 in 4 is 192 shards, with a standard deviation of 7.
    assert 150 < len(given) < 234
    assert ({}, SHARD_COUNT - len(given)) == (caller.owned(), len(light.owned()))


class Counter(Entity):
    value: int = 0

    async def add(self, by: int) -> int:
        self.value += by
        return self.value


async def test_another_process_continues_a_workflow(location: Location) -> None:
    def load() -> App:
        app = location.create()
        counter = app.entity(Counter)["a"]

        @app.task
        async def flow() -> list[int]:
            return [await counter.add(1), await counter.add(await signal("by", int))]

        flows.append(flow)
        return app

    flows: list[Any] = []
    async with load():
        await flows[0].options(key="k").submit()

    assert {"flow": {"waiting": 1}} == (await load().report()).counts()
    async with load() as app:
        await app.run("k").send("by", 10)
        assert [1, 11] == await app.run("k").result()


@shared_only
async def test_a_placed_task_runs_in_the_selected_worker(location: Location) -> None:
    def load(name: str) -> tuple[App, Any]:
        app = location.create()
        app.config = replace(CONFIG, worker_name=name, tags=[name.upper()])
        return app, app.task(lambda: name, name="where", on=Workers())

    (first, where), (second, _) = load("a"), load("b")
    async with first, second:
        runs = [await where.options(on=Workers(tags=[tag])).submit() for tag in "BABABBAA"]

        assert list("bababbaa") == [await run.result() for run in runs]
