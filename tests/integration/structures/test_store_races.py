"""Calls of a map's store overlap with cancellations, retries, expiry and migrations."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any

import pytest

from cache.cluster import ClusterClient, LimitsConfig, MapStore, Node, StoreConfig
from cache.cluster.maps.messages import GetMany
from cache.cluster.owner.replies import confirmed
from cache.codec import encode_key
from cache.errors import NotOwnerError, StoreError, UnavailableError, WrongTypeError
from cache.keys import Key
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of
from tests.integration.slow_store import SlowResponses

pytestmark = pytest.mark.sim


def _alone(
    use: Callable[[Node], Coroutine[Any, Any, None]], rows: MapStore, **options: Any
) -> None:
    """Run `use` on a lone member whose map "users" has the store. Any: fields of `StoreConfig`."""
    run_cluster(
        lambda cluster: cluster.member(0).run(use),
        size=1,
        partition_count=2,
        limits=LimitsConfig(value_bytes_max=2000),
        stores={"users": StoreConfig(store=rows, **options)},
    )


async def _advance(seconds: float) -> None:
    """Advance the simulated clock."""
    await asyncio.wait([asyncio.Future()], timeout=seconds)


def test_a_reader_that_gives_up_does_not_fail_the_others() -> None:
    rows = RecordingStore()
    rows.rows["ada"], rows.before = 36, 1.5

    async def use(node: Node) -> None:
        first, second = (asyncio.ensure_future(node.map("users").get("ada")) for _ in range(2))
        await _advance(0.1)
        first.cancel()

        assert 36 == await second
        assert [["ada"]] == rows.loads

    _alone(use, rows)


def test_a_load_that_overlaps_a_write_with_an_unknown_outcome_is_not_cached() -> None:
    """The store has the write but never confirms it, so no commit replaces the loaded value."""
    rows = SlowResponses(0.2)
    rows.rows["ada"], rows.after = 36, 60.0

    async def use(node: Node) -> None:
        users = node.map("users")
        reading = asyncio.ensure_future(users.get("ada"))
        await _advance(0.1)
        writing = asyncio.ensure_future(users.set("ada", 37))
        await reading

        assert 37 == await users.get("ada")
        writing.cancel()

    _alone(use, rows, write="through")


def test_a_slow_factory_blocks_no_read_of_its_key() -> None:
    async def use(node: Node) -> None:
        users = node.map("users")

        async def factory() -> int:
            assert await users.get("ada") is None
            return 36

        assert 36 == await users.get_or_set("ada", factory) == await users.get("ada")

    _alone(use, RecordingStore())


def test_a_batch_that_loses_a_partition_leaves_no_lease_behind() -> None:
    async def use(node: Node) -> None:
        request = GetMany("users", [0, 1], [encode_key("ada")] * 2, False)
        reading = node._services.map_owner.dispatch(request)
        node._services.replication.owned[1].frozen = True
        node._services.replication.refresh_serving(1)
        with pytest.raises(NotOwnerError):
            await confirmed(reading, None)

        assert 0 == node.inspect("stats")["loads.running"]

    _alone(use, RecordingStore())


@pytest.mark.parametrize(
    ("row", "problem"),
    [("x" * 3000, "value_bytes_max=2000"), (object(), "encoded")],
    ids=["large", "odd"],
)
def test_a_row_that_cannot_be_cached_is_named(row: object, problem: str) -> None:
    rows = RecordingStore()
    rows.rows["ada"] = row

    async def use(node: Node) -> None:
        with pytest.raises(StoreError, match=f"'ada' from the store of 'users'.*{problem}"):
            await node.map("users").get("ada")

    _alone(use, rows)


@pytest.mark.parametrize("write", ["through", "behind"])
@pytest.mark.parametrize("method", ["incr", "get_entry"])
def test_an_entry_that_expires_during_an_operation_is_not_absent(write: str, method: str) -> None:
    """A real clock advances between two lines. Each key expires at another reading of the clock."""
    rows = RecordingStore()

    async def use(node: Node) -> None:
        users, clock = node.map("users"), node._services.replication.clock
        for key in range(30):
            await users.set(key, 10, ttl=key * 1e-6 + 5e-7)
            ticks = itertools.count(clock.monotonic(), 1e-6)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(clock, "monotonic", ticks.__next__)
                assert await getattr(users, method)(key) not in (None, 1)

    _alone(use, rows, write=write)


class Moody(RecordingStore):
    """Rejects the value "bad", hangs on "hangs", and raises `errors` after its next writes."""

    def __init__(self, *errors: Exception) -> None:
        super().__init__()
        self.errors = list(errors)

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        await self._begin()
        if "bad" in items.values():
            raise ValueError("the row is bad")
        if "hangs" in items.values():
            await asyncio.Future()
        self.rows.update(items)
        if self.errors:
            raise self.errors.pop(0)


@pytest.mark.parametrize(
    "error",
    [TimeoutError(), ExceptionGroup("tasks", [ValueError(), TimeoutError()])],
    ids=["bare", "from a task group"],
)
def test_a_timeout_of_the_driver_is_not_a_rejection(error: Exception) -> None:
    rows = Moody(error)

    async def use(node: Node) -> None:
        assert 1 == await node.map("users").incr("sum") == rows.rows["sum"]

    _alone(use, rows)


def test_a_write_that_ends_during_a_postponed_handover_is_finished() -> None:
    """The owner keeps its epoch, and the caller does not retry."""
    rows = RecordingStore()

    async def use(node: Node) -> None:
        users = node.map("users")
        ownership = node._services.replication.owned[users.partition_of("ada")]
        await users.set("ada", 1)
        await _advance(1.0)
        rows.after = 0.2
        writing = asyncio.ensure_future(users.set("ada", 2))
        await _advance(0.1)
        ownership.frozen = True
        await _advance(0.2)
        writing.cancel()
        ownership.frozen = False
        await _advance(1.0)

        assert 2 == rows.rows["ada"] == await users.get("ada")

    _alone(use, rows)


def test_an_unfinished_bad_row_blocks_no_other_of_its_batch() -> None:
    rows, good = Moody(), dict.fromkeys(range(8), "good")
    rows.before = 60.0  # The first call times out, so its outcome is unknown.

    async def use(node: Node) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.map("users").set_many({**good, 8: "bad"}), 0.05)
        rows.before = 0.1
        await _advance(5.0)

        assert good == rows.rows

    _alone(use, rows)


def test_an_invalidation_discards_no_write_that_waits_in_a_batch() -> None:
    """The store takes one key at a time. The caller gives up during the second."""

    class OneByOne(RecordingStore):
        store_many = MapStore.store_many

        async def store(self, key: Key, value: object, version: int) -> None:
            self.rows[key] = value
            await _advance(0.2)

    async def use(node: Node) -> None:
        users = node.map("users")
        await users.set("b", 1, tags=["t"])
        writing = asyncio.ensure_future(users.set_many({"a": 2, "b": 2}))
        await _advance(0.1)
        await users.invalidate_tags("t")
        await _advance(0.2)
        writing.cancel()
        await _advance(1.0)

        assert 2 == await users.get("b")

    _alone(use, OneByOne(), read=False)


def test_a_pipeline_keeps_its_order_when_the_store_times_out() -> None:
    rows = RecordingStore()

    async def use(node: Node) -> None:
        rows.before = 9.0
        asyncio.get_running_loop().call_later(0.1, setattr, rows, "before", 0.0)
        async with node.map("users").pipeline() as batch:
            batch.set("ada", 1)
            read = batch.get("ada")

        assert 1 == read.result()

    _alone(use, rows, timeout=0.2)


def test_a_slow_pipeline_does_not_apply_what_its_retry_declined() -> None:
    """The owner still works through the first attempt when the retries have ended."""
    rows = RecordingStore()
    rows.rows["ada"], rows.after = "old", 0.2

    async def use(node: Node) -> None:
        async with node.map("users").pipeline() as batch:
            for key in range(30):
                batch.set(key, 1)
            added = batch.add("ada", "new")
            batch.delete("ada")
        await _advance(5.0)

        assert not added.result()
        assert "ada" not in rows.rows

    async def scene(cluster: TestCluster) -> None:
        await (await cluster.add_member(data=False)).run(use)

    run_cluster(scene, size=1, partition_count=2, stores={"users": StoreConfig(store=rows)})


@pytest.mark.parametrize("write", ["through", "behind"])
def test_the_next_owner_does_not_overtake_a_running_write(write: str) -> None:
    """The store does not compare versions."""
    rows = RecordingStore()

    async def scene(cluster: TestCluster) -> None:
        users, rows.before = cluster.member(0).map("users"), 1.8
        first = asyncio.ensure_future(users.set_many(dict.fromkeys(range(8), 1)))
        await cluster.sleep(0.2)
        rows.before = 0.0
        other = await cluster.add_member()
        await cluster.wait_for_convergence()
        await other.map("users").set_many(dict.fromkeys(range(8), 2))
        await first
        await cluster.sleep(3.0)

        assert dict.fromkeys(range(8), 2) == rows.rows

    stores = {"users": StoreConfig(store=rows, write=write, delay=0.1)}
    run_cluster(scene, size=1, partition_count=2, stores=stores)


def test_good_rows_are_found_in_a_batch_of_bad_ones() -> None:
    rows, good = Moody(), dict.fromkeys((100, 150, 200), "good")

    async def use(node: Node) -> None:
        await node.map("users").set_many(dict.fromkeys(range(250), "bad") | good)
        await _advance(9.0)

        assert good == rows.rows

    _alone(use, rows, write="behind", delay=1.0, backoff_max=1.0)


def test_the_last_drain_stores_the_rows_around_one_that_hangs() -> None:
    rows, good = Moody(), dict.fromkeys(range(1, 250), "good")

    async def use(node: Node) -> None:
        await node.map("users").set_many({0: "hangs"} | good)
        await node.drain()

        assert good == rows.rows

    _alone(use, rows, write="behind", timeout=3.0)


def test_a_receipt_counts_a_queued_key_once() -> None:
    async def use(node: Node) -> None:
        await node.map("users").set("ada", 1)

        assert 1 == (await node.drain()).keys

    _alone(use, RecordingStore(), write="behind")


@pytest.mark.slow
def test_overlapping_writes_to_a_slow_store_do_not_prevent_a_handover() -> None:
    rows = RecordingStore()
    rows.before = 1.5

    async def scene(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        users = cluster.member(1 - owner).map("users")
        async with asyncio.TaskGroup() as group:
            for key in range(160):
                group.create_task(users.set(key, 1))
                await cluster.sleep(0.05)
                if key == 10:
                    leaving = group.create_task(cluster.remove_member(owner))

        assert leaving.result()["complete"]

    stores = {"users": StoreConfig(store=rows)}
    run_cluster(scene, size=2, partition_count=1, stores=stores, leave_timeout=5.0)


@pytest.mark.parametrize("verb", ["add", "incr", "execute"])
def test_a_write_through_without_effect_does_not_show_an_unconfirmed_write(verb: str) -> None:
    rows = RecordingStore()
    rows.before = 0.05

    async def attempt(node: Node) -> None:
        users = node.map("users")
        if verb == "add":
            assert not await users.add("ada", "other")
        elif verb == "incr":
            with pytest.raises(WrongTypeError):
                await users.incr("ada")
        else:
            node.register_processor("parse", lambda entry: int(entry.value))
            with pytest.raises(ValueError, match="new"):
                await users.execute("ada", "parse")

    async def scene(cluster: TestCluster) -> None:
        await cluster.wait_for_convergence()
        index = await cluster.owner_of(cluster.member(0).node.map("users").partition_of("ada"))
        owner, backup = cluster.member(index), 1 - index
        write = asyncio.ensure_future(owner.map("users").set("ada", "new"))
        await cluster.sleep(0.025)  # The backup has the intent, and the store is busy.
        await cluster.pause(backup)
        await cluster.sleep(0.05)
        attempted = asyncio.ensure_future(owner.run(attempt))
        await cluster.sleep(0.1)

        assert ({"ada": "new"}, False, False) == (rows.rows, write.done(), attempted.done())
        await cluster.resume(backup)
        await asyncio.gather(write, attempted)

    stores = {"users": StoreConfig(store=rows, read=False)}
    run_cluster(scene, size=2, replica_count=2, partition_count=2, stores=stores)


class BlockingDriver(RecordingStore):
    """A store whose first write lands after 1.5 s even if it is cancelled, as in a thread."""

    def __init__(self) -> None:
        super().__init__()
        self.database: asyncio.AbstractEventLoop | None = None
        """An event loop that outlives the members."""
        self.is_slow = True

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        assert self.database is not None
        seconds, self.is_slow = 1.5 if self.is_slow else 0.0, False
        self.database.call_later(seconds, self.rows.update, items)
        await _advance(seconds + 0.001)


@pytest.mark.parametrize(
    ("write", "event"),
    [
        ("through", "cancellation"),
        *itertools.product(("through", "behind"), ("restart", "restart without dumps", "leave")),
    ],
)
def test_a_write_within_its_timeout_lands_before_the_next_one(
    tmp_path: Path, write: str, event: str
) -> None:
    """A leave stops flushing after half of `leave_timeout`, which is during the call."""
    rows = BlockingDriver()

    async def scenario(cluster: TestCluster) -> None:
        rows.database = asyncio.get_running_loop()
        owner = await cluster.owner_of(0)
        writing = asyncio.ensure_future(cluster.member(owner).map("users").set("ada", "old"))
        await cluster.sleep(0.1)
        if event == "cancellation":
            writing.cancel()
        else:
            await cluster.remove_member(owner)
        assert not rows.is_slow
        member = cluster.members[0] if cluster.members else await cluster.restart(owner)

        await member.map("users").set("ada", "new")
        await cluster.sleep(0.1)
        await cluster.remove_member(member.index)
        await cluster.sleep(2.0)

        assert {"ada": "new"} == rows.rows
        await asyncio.gather(writing, return_exceptions=True)

    run_cluster(
        scenario,
        size=2 if event == "leave" else 1,
        partition_count=1,
        leave_timeout=0.8,
        dump_dir=str(tmp_path) if event == "restart" else None,
        stores={"users": StoreConfig(store=rows, write=write, delay=60.0)},
    )


def test_a_rejected_write_whose_caller_gave_up_is_not_repeated() -> None:
    """Its intent would otherwise block the key for as long as the store rejects the value."""
    rows = RecordingStore()
    rows.before, rows.is_down = 0.2, True

    async def use(node: Node) -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.map("users").set("ada", "bad"), 0.1)
        await _advance(0.2)
        rows.is_down = False

        await node.map("users").set("ada", "good")

        assert [{"ada": "good"}] == rows.writes

    _alone(use, rows)


def test_a_member_that_dumps_does_not_begin_the_deletes_of_its_running_batch(
    tmp_path: Path,
) -> None:
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set_many({"ada": 1, "bob": 2})
        await cluster.member(0).map("users").delete("bob")
        rows.after = 1.9

        await cluster.remove_member(0)

        assert [{"ada": 1}] == rows.writes

    stores = {"users": StoreConfig(store=rows, write="behind", delay=60.0)}
    run_cluster(scenario, size=1, leave_timeout=0.8, dump_dir=str(tmp_path), stores=stores)


def test_a_member_that_stops_acknowledges_the_write_that_it_waits_for() -> None:
    """Without a dump, the caller's retry would count again."""
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        users, rows.after = (await cluster.client()).map("users"), 1.0
        counting = asyncio.ensure_future(users.incr("ada"))
        await cluster.sleep(0.1)

        await cluster.remove_member(0)

        assert 1 == await counting == rows.rows["ada"]

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


def test_a_member_that_joins_during_the_wait_for_a_store_gets_the_entries() -> None:
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        first, rows.after = cluster.member(0), 1.0
        await first.map("plain").set("bob", 2)
        writing = asyncio.ensure_future(first.map("users").set("ada", 1))
        await cluster.sleep(0.1)
        leaving = asyncio.ensure_future(cluster.remove_member(0))
        await cluster.sleep(0.1)

        second = await cluster.add_member(peers=(first.address,))
        await asyncio.gather(writing, leaving)

        assert 2 == await second.map("plain").get("bob")

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


def test_each_unfinished_write_has_its_own_timeout() -> None:
    """The store has no batch method, and its three calls together outlast one timeout."""
    begun, ended = [], []

    class SingleRows(MapStore):
        is_broken = True

        async def store(self, key: Key, value: object, version: int) -> None:
            if self.is_broken:
                raise TimeoutError
            begun.append(value)
            await _advance(0.9 if value == "old" else 0.0)
            ended.append(value)

        async def delete(self, key: Key, version: int) -> None:
            raise NotImplementedError

    rows = SingleRows()

    async def use(node: Node) -> None:
        users = node.map("users")
        writes = (asyncio.wait_for(users.set(key, "old"), 0.001) for key in "abc")
        await asyncio.gather(*writes, return_exceptions=True)
        rows.is_broken = False

        await users.set_many(dict.fromkeys("abc", "new"))

        assert ["old"] * 3 + ["new"] * 3 == begun == ended

    _alone(use, rows, read=False)


def test_the_wait_for_one_store_leaves_time_to_flush_another() -> None:
    """The member still acknowledges writes while it waits, and no dump takes its queue."""
    slow, queued = RecordingStore(), RecordingStore()
    slow.after = 1.8

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client()
        writing = asyncio.ensure_future(client.map("users").set("ada", 1))
        await cluster.sleep(0.1)
        leaving = asyncio.ensure_future(cluster.remove_member(0))
        await cluster.sleep(0.1)

        await client.map("visits").set("ada", 2)
        await asyncio.gather(writing, leaving)

        assert {"ada": 2} == queued.rows

    stores = {"users": StoreConfig(store=slow), "visits": StoreConfig(store=queued, write="behind")}
    run_cluster(scenario, size=1, partition_count=1, leave_timeout=1.0, stores=stores)


@pytest.mark.parametrize(("seconds", "outlasts"), [(2.0, False), (9.0, True)])
def test_a_member_waits_briefly_for_a_call_of_its_last_flush(
    caplog: pytest.LogCaptureFixture, seconds: float, outlasts: bool
) -> None:
    """The store is down during the first flush, and the call of the last one passes `leave_timeout`."""
    rows = RecordingStore()
    rows.is_down = True

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set("ada", 1)
        leaving = asyncio.ensure_future(cluster.remove_member(0))
        await cluster.sleep(0.7)
        rows.is_down, rows.before = False, seconds
        await leaving

    stores = {"users": StoreConfig(store=rows, write="behind", delay=60.0, timeout=10.0)}
    run_cluster(scenario, size=1, partition_count=1, leave_timeout=1.0, stores=stores)

    assert ({} if outlasts else {"ada": 1}) == rows.rows
    assert outlasts == ("leaving.store_busy" in caplog.text)


def test_a_member_that_waits_for_its_store_rejects_new_writes() -> None:
    rows = RecordingStore()
    rows.after = 1.5

    async def scenario(cluster: TestCluster) -> None:
        users = (await cluster.client(operation_timeout=0.5)).map("users")
        writing = asyncio.ensure_future(cluster.member(0).map("users").set("ada", 1))
        await cluster.sleep(0.1)
        leaving = asyncio.ensure_future(cluster.remove_member(0))
        await cluster.sleep(0.1)

        with pytest.raises(UnavailableError, match="is stopping"):
            await users.set("bob", 2)

        await asyncio.gather(writing, leaving)

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


def test_a_member_writes_to_its_stores_again_while_it_waits_for_a_late_successor(
    tmp_path: Path,
) -> None:
    """The successor joins during the first store call and hangs. The second outlasts `leave_timeout`."""
    slow, queued = RecordingStore(), RecordingStore()
    slow.before, queued.before = 1.0, 1.9

    async def scenario(cluster: TestCluster) -> None:
        first, client = cluster.member(0), await cluster.client()
        writing = asyncio.ensure_future(client.map("users").set("ada", 1))
        await cluster.sleep(0.1)
        leaving = asyncio.ensure_future(cluster.remove_member(0))
        await cluster.sleep(0.1)
        await client.map("visits").set("ada", 2)

        second = await cluster.add_member(peers=(first.address,))
        await cluster.pause(second.index)
        await leaving

        assert {"ada": 2} == queued.rows
        await cluster.resume(second.index)
        await writing

    stores = {"users": StoreConfig(store=slow), "visits": StoreConfig(store=queued, write="behind")}
    options: dict[str, Any] = {"dump_dir": str(tmp_path), "stores": stores}  # Any: settings
    run_cluster(scenario, size=1, partition_count=1, leave_timeout=1.5, **options)


def test_rejected_writes_leave_equal_replicas() -> None:
    """The removals of their intents are sent together, and a plain batch would lose their origins."""
    rows = RecordingStore()
    rows.is_down = True

    async def scenario(cluster: TestCluster) -> None:
        writes = (cluster.member(0).map("users").set(key, 1) for key in range(8))

        await asyncio.gather(*writes, return_exceptions=True)

        one, other = (node_of(cluster, n)._services.replication.replicas[0] for n in range(2))
        assert one.digest() == other.digest()

    run_cluster(scenario, size=2, partition_count=1, stores={"users": StoreConfig(store=rows)})


def test_a_stalled_backup_does_not_take_a_persist_for_the_write_that_it_awaits() -> None:
    """Both have one timestamp. The backup would get the second increment without the first one's record."""

    async def scenario(cluster: TestCluster) -> None:
        client, owner = await cluster.client(), await cluster.owner_of(0)
        plain, backup = client.map("plain"), 1 - owner
        await plain.set("sum", 0)
        cluster.link(backup, owner, latency=0.02)

        async def start(call: Awaitable[object], seconds: float) -> asyncio.Future[object]:
            running = asyncio.ensure_future(call)
            await cluster.sleep(seconds)
            return running

        await cluster.pause(backup)
        await cluster.sleep(1.1)
        awaited = await start(client.map("users").set("ada", 1, ttl=600), 0.01)
        first = await start(plain.incr("sum"), 0.01)
        await cluster.resume(backup)
        persist = await start(client.run(lambda one: one.map("users").persist("ada")), 0.001)
        second = await start(plain.incr("sum"), 0.01)
        await cluster.kill(owner)
        await asyncio.gather(awaited, persist)

        assert {1, 2} == {await first, await second}

    stores = {"users": StoreConfig(store=RecordingStore(), write="behind")}
    run_cluster(scenario, size=2, partition_count=1, stores=stores)


def test_the_last_write_of_a_key_in_a_batch_wins_despite_an_invalidation() -> None:
    """A client gathers its concurrent writes into one batch, even those of one key."""
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client()
        await client.map("users").set("bob", 0, tags=["all"])
        rows.after = 0.05

        async def write(user: ClusterClient) -> None:
            await asyncio.gather(*map(user.map("users").set, ("cy", "ada", "ada"), (0, 1, 2)))

        writing = asyncio.ensure_future(client.run(write))
        await cluster.sleep(0.02)
        await client.run(lambda user: user.map("users").invalidate_tags("all"))
        await writing

        assert 2 == rows.rows["ada"] == await client.map("users").get("ada")

    stores = {"users": StoreConfig(store=rows, read=False)}
    run_cluster(scenario, size=1, partition_count=1, stores=stores)


def test_a_failure_of_another_member_does_not_repeat_the_load_of_a_read() -> None:
    rows = RecordingStore()
    rows.before = 1.5

    async def scenario(cluster: TestCluster) -> None:
        lite = await cluster.add_member(data=False)
        read = cluster.member(0).run(lambda node: node.map("users").get_entry("ada"))
        reading = asyncio.ensure_future(read)
        await cluster.sleep(0.1)

        await cluster.kill(lite.index)

        assert (None, [["ada"]]) == (await reading, rows.loads)

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})
