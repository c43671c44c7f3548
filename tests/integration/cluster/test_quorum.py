"""Quorums: too few members or replicas cause an error, never a slow success."""

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cache.cluster import DistributedMap, LimitsConfig, MapPolicy, Node, StoreConfig
from cache.cluster.maps.messages import Modification, Modify, Value
from cache.cluster.maps.pipeline import Pipeline
from cache.cluster.owner.operations import pack_reply
from cache.cluster.owner.quorum import HEDGE_DELAY
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.comparing import Comparer
from cache.cluster.replication.former_holders import FORMER_SECONDS
from cache.cluster.replication.messages import OperationRecord
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.settler import SETTLE_TIMEOUT
from cache.cluster.wire.messages import NEVER
from cache.codec import encode_key, encode_value
from cache.errors import BatchError, CacheError, NoQuorumError, NotOwnerError, UnavailableError
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from tests.integration.inside import forbid_tunnels, node_of, replicas_of_first, run_on

LATE = 2.0
"""Seconds by which a copy lags behind the others."""


def held_elsewhere(cluster: TestCluster) -> tuple[str, list[int]]:
    """Return a key of "users" that the first member, the coordinator, has no copy of, and who holds it."""
    index_of = {member.id: member.index for member in cluster.members}
    node = node_of(cluster, 0)
    rows, partition_of = node.partition_table().rows, node.map("users").partition_of
    holding = {
        f"k{number}": [index_of[replica] for replica in rows[partition_of(f"k{number}")].replicas]
        for number in range(1000)
    }
    return next((key, indexes) for key, indexes in holding.items() if 0 not in indexes)


async def read_while_it_stands_still(cluster: TestCluster, key: str, index: int) -> int | None:
    """Read a key through the first member; another one answers nobody for a moment."""
    async with asyncio.TaskGroup() as group:
        reading = group.create_task(cluster.member(0).map("users").get(key))
        await cluster.sleep(0.3)
        await cluster.resume(index)
    result: int | None = reading.result()
    return result


@cluster_test(size=2, member_quorum=2)
async def test_a_lone_member_refuses_and_recovers(cluster: TestCluster) -> None:
    """Below `member_quorum` every operation raises; it ends when a member comes back."""
    users = cluster.member(0).map("users")
    await users.set("ada", 1)
    await cluster.kill(1)

    async def refuses() -> bool:
        try:
            await users.get("ada")
        except NoQuorumError:
            return True
        return False

    await cluster.eventually(refuses, what="refusal")
    for operation in (users.set("ada", 2), users.delete("ada"), users.incr("n"), users.size()):
        with pytest.raises(NoQuorumError, match="member_quorum=2"):
            await operation
    await cluster.restart(1)
    await cluster.wait_for_convergence(2)

    assert await users.get("ada") == 1


@pytest.mark.parametrize("heals", [True, False])
def test_a_start_gives_the_sides_of_a_split_time_to_find_each_other(heals: bool) -> None:
    """The starting member reaches both sides. With it, the outdated side would have its quorum."""

    async def scenario(cluster: TestCluster) -> None:
        peers = (cluster.member(0).address, cluster.member(2).address)
        for source, target in itertools.permutations(range(3), 2):
            cluster.link(source, target, latency=0.01)
        await cluster.member(1).map("m").set_many(dict.fromkeys(range(8), 1))
        cluster.isolate(0)
        await cluster.sleep(15.0)
        await cluster.member(1).map("m").set_many(dict.fromkeys(range(8), 100))
        await cluster.remove_member(1)
        await cluster.sleep(1.0)
        cluster.heal()
        if not heals:
            cluster.cut(0, 2)
        began_at = cluster.now()

        await cluster.restart(1, peers=peers)

        assert heals == (cluster.now() - began_at < 5.0)
        if heals:
            assert [101] * 8 == await asyncio.gather(
                *map(cluster.member(1).map("m").incr, range(8))
            )

    settings: dict[str, Any] = {"member_quorum": 2, "replica_count": 3, "write_quorum": 2}
    run_cluster(scenario, size=3, seed=1, partition_count=8, join_timeout=5.0, **settings)


def test_a_start_that_waits_for_the_member_quorum_says_so(caplog: pytest.LogCaptureFixture) -> None:
    """The coordinator adds nobody to the table until enough members are back."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.kill(1)
        await cluster.kill(2)
        await cluster.sleep(5.0)
        starting = asyncio.ensure_future(cluster.restart(1))
        await cluster.sleep(3.0)

        assert not starting.done()
        assert 1 == caplog.text.count("node.awaits_quorum members=2 member_quorum=3")
        await cluster.sleep(20.0)
        assert 3 == caplog.text.count("node.awaits_quorum members=2 member_quorum=3")
        await cluster.restart(2)
        await starting
        await cluster.wait_for_convergence(3)

    run_cluster(scenario, size=3, member_quorum=3, partition_count=2, join_timeout=1.0)


def test_a_start_that_waits_for_the_higher_quorum_of_others_says_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The coordinator's `member_quorum` applies, so a rolling deploy cannot lower it during an outage."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.kill(1)
        await cluster.kill(2)
        await cluster.sleep(5.0)
        starting = asyncio.ensure_future(cluster.restart(1, member_quorum=1))
        await cluster.sleep(15.0)

        assert not starting.done()
        assert 1 == caplog.text.count("node.awaits_quorum members=2 member_quorum=1")
        assert "may have a higher member_quorum" in caplog.text
        await cluster.restart(2)
        await starting

    run_cluster(scenario, size=3, member_quorum=3, partition_count=2, join_timeout=1.0)


@cluster_test("simulated", size=3, member_quorum=3, partition_count=8)
async def test_a_backup_below_the_member_quorum_serves_no_client(cluster: TestCluster) -> None:
    """A client does not count members. In a split, it would read what the other side has overwritten."""
    key, (owner, _) = held_elsewhere(cluster)
    users = (await cluster.client()).map("users")
    await users.set(key, 1)

    await cluster.kill(owner)
    await cluster.sleep(LATE)

    with pytest.raises(NoQuorumError, match="member_quorum=3"):
        await users.get(key)


@cluster_test(size=1, replica_count=2, write_quorum=2)
async def test_a_write_quorum_that_cannot_be_met_is_refused(cluster: TestCluster) -> None:
    """Nothing is applied; reads go on; it ends when there is a second copy."""
    users = cluster.member(0).map("users")

    with pytest.raises(NoQuorumError, match="write_quorum=2"):
        await users.set("ada", 1)
    with pytest.raises(NoQuorumError, match="write_quorum=2"):
        await users.set_many({"ada": 1, "bob": 1})
    assert await users.get("ada") is None

    await cluster.add_member()
    await cluster.wait_for_convergence(2)
    await users.set("ada", 2)
    assert await cluster.copies("users", "ada") == [0, 1]


@cluster_test("simulated", size=1, replica_count=2, write_quorum=2)
async def test_a_clear_below_the_write_quorum_names_the_quorum(cluster: TestCluster) -> None:
    with pytest.raises(NoQuorumError, match="write_quorum=2"):
        await cluster.member(0).run(lambda node: node.map("users").clear())


@cluster_test("simulated", size=2, member_quorum=2, partition_count=2)
async def test_a_clients_scan_below_the_member_quorum_names_the_quorum(
    cluster: TestCluster,
) -> None:
    """A client does not count members, so only the owners know the cause."""
    client = await cluster.client()
    await client.map("users").set("ada", 1)
    await cluster.kill(1)
    await cluster.sleep(5.0)

    with pytest.raises(NoQuorumError, match="member_quorum=2"):
        await client.map("users").scan()


@cluster_test("simulated", "sockets", size=1, replica_count=2, read_quorum=2)
async def test_a_read_quorum_that_cannot_be_met_is_refused(cluster: TestCluster) -> None:
    """With one copy a quorum read of two raises, and works with two."""
    users = cluster.member(0).map("users")
    await users.set("ada", 1)

    with pytest.raises(NoQuorumError, match="read_quorum=2"):
        await users.get("ada")
    with pytest.raises(NoQuorumError, match="read_quorum=2"):
        await users.get_many(["ada"])

    await cluster.add_member()
    await cluster.wait_for_convergence(2)
    assert await users.get("ada") == 1
    assert {"ada": 1} == await users.get_many(["ada", "absent"])


@cluster_test("simulated", size=3, replica_count=2, read_quorum=2, partition_count=1)
async def test_a_quorum_read_outlasts_the_death_of_its_only_backup(cluster: TestCluster) -> None:
    """The read fails to query the backup before any table reports the death."""
    owner, backup = replicas_of_first(cluster)
    users = cluster.member(owner).map("users")
    await users.set("ada", 1)
    await cluster.kill(backup)

    assert 1 == await users.get("ada")


every_backup = pytest.mark.parametrize("rank", [1, 2], ids=["first", "second"])


@every_backup
@pytest.mark.parametrize("burst", [1, 1000])
def test_a_slow_backup_delays_reads_only_until_another_one_is_queried(
    rank: int, burst: int
) -> None:
    """Later reads avoid the slow backup, so the delay occurs once."""

    async def scenario(cluster: TestCluster) -> None:
        replicas, client = replicas_of_first(cluster), await cluster.client()
        users = cluster.member(replicas[0]).map("users")
        await users.set_many(dict.fromkeys(NAMES, "old"))
        forbid_tunnels(cluster)
        cluster.link(replicas[rank], replicas[0], latency=1.5)
        started_at = cluster.now()

        await asyncio.gather(*(users.get("ada") for _ in range(burst)))
        await client.run(lambda one: _in_every_way(one.map("users")))

        assert cluster.now() - started_at < 2 * HEDGE_DELAY

    run_cluster(scenario, size=3, replica_count=3, read_quorum=2, partition_count=1)


@every_backup
@pytest.mark.parametrize("bandwidth", [50_000, 200_000])
def test_quorum_reads_do_not_fill_a_narrow_link(rank: int, bandwidth: int) -> None:
    """A write would wait behind the queries until the backup is removed from the table."""

    async def scenario(cluster: TestCluster) -> None:
        replicas = replicas_of_first(cluster)
        users = cluster.member(replicas[0]).map("users")
        cluster.link(replicas[0], replicas[rank], bandwidth=bandwidth)
        for _ in range(50):
            await users.get_many([f"{number:040}" for number in range(200)])
        started_at = cluster.now()

        await users.set("ada", 1)

        assert cluster.now() - started_at < 10_000 / bandwidth  # The time of one query.

    run_cluster(scenario, size=3, replica_count=3, read_quorum=2, partition_count=1)


@cluster_test("simulated", size=3, replica_count=2, read_quorum=2, partition_count=1)
async def test_a_quorum_read_waits_for_a_replica_that_is_being_filled(cluster: TestCluster) -> None:
    """Writes wait in the same case."""
    owner, backup = replicas_of_first(cluster)
    (spare,) = {0, 1, 2} - {owner, backup}
    users = cluster.member(owner).map("users")
    await users.set("ada", 1)
    cluster.link(owner, spare, latency=0.1)
    await cluster.kill(backup)
    while not node_of(cluster, owner).partition_table().rows[0].joining:
        await cluster.sleep(0.001)

    assert 1 == await users.get("ada")


@cluster_test("simulated", size=2, read_quorum=2, limits=LimitsConfig(in_flight_max=4))
async def test_more_quorum_reads_than_a_link_takes_are_retried(cluster: TestCluster) -> None:
    """A full link to a backup says nothing about the quorum."""
    users, entries = cluster.member(0).map("users"), {f"k{number}": number for number in range(20)}
    await users.set_many(entries)

    assert entries == await users.get_many(list(entries))


@cluster_test("simulated", size=3, replica_count=3, read_quorum=2, partition_count=1)
async def test_a_quorum_read_reveals_no_write_that_a_backup_lacks(cluster: TestCluster) -> None:
    owner = await cluster.owner_of(0)
    users = cluster.member(owner).map("users")
    cluster.link(owner, (owner + 1) % 3, latency=0.2)
    writing = asyncio.ensure_future(users.set("ada", 1))
    await cluster.sleep(0.01)

    reading = asyncio.ensure_future(users.get("ada"))
    await cluster.sleep(0.1)

    assert not reading.done()
    assert [True, 1] == await asyncio.gather(writing, reading)


@cluster_test(
    "simulated",
    size=3,
    replica_count=3,
    write_quorum=2,
    read_quorum=3,
    partition_count=1,
    maps={"users": MapPolicy(max_entries=4)},
)
async def test_a_quorum_read_restores_nothing_whose_replacement_was_evicted(
    cluster: TestCluster,
) -> None:
    """The response of a slow backup arrives after the key was overwritten and evicted."""
    owner = await cluster.owner_of(0)
    users = cluster.member(owner).map("users")
    await users.set("ada", "old")
    cluster.link((owner + 1) % 3, owner, latency=0.2)

    reading = asyncio.ensure_future(users.get("ada"))
    await cluster.sleep(0.01)
    await users.set("ada", "new")
    for number in range(8):
        await users.set(number, number)
    assert not reading.done()
    await reading

    assert await users.get("ada") is None


NAMES = [f"k{number}" for number in range(12)]


async def _in_turn(users: DistributedMap[str]) -> list[str | None]:
    return [await users.get(name) for name in NAMES]


async def _at_once(users: DistributedMap[str]) -> list[str | None]:
    outcomes = await asyncio.gather(*map(users.get, NAMES), return_exceptions=True)
    values = [one for one in outcomes if not isinstance(one, BaseException)]
    return values or await _in_turn(users)  # Raises the error that all of them have had.


async def _with_get_many(users: DistributedMap[str]) -> list[str | None]:
    return list((await users.get_many(NAMES)).values())


async def _without_staleness(users: DistributedMap[str]) -> list[str | None]:
    return [await users.get(name, max_staleness=0) for name in NAMES]


async def _in_a_pipeline(users: DistributedMap[str]) -> list[str | None]:
    async with users.pipeline() as batch:
        results = [batch.get(name) for name in NAMES]
    return [one.result() for one in results]


Read = Callable[[DistributedMap[str]], Coroutine[object, object, list[str | None]]]

READS: list[Read] = [_in_turn, _at_once, _with_get_many, _without_staleness, _in_a_pipeline]


async def _in_every_way(users: DistributedMap[str]) -> None:
    for read in READS:
        await read(users)


every_read = pytest.mark.parametrize("read", READS)
every_caller = pytest.mark.parametrize("is_client", [False, True], ids=["member", "client"])


@every_read
@every_caller
def test_every_kind_of_read_needs_the_read_quorum(read: Read, is_client: bool) -> None:
    async def scenario(cluster: TestCluster) -> None:
        caller = await cluster.client() if is_client else cluster.member(0)
        await caller.map("users").set_many(dict.fromkeys(NAMES, "old"))

        with pytest.raises(NoQuorumError, match="1 of read_quorum=2"):
            await caller.run(lambda node: read(node.map("users")))

    run_cluster(scenario, size=1, read_quorum=2)


@every_read
@every_caller
def test_a_quorum_read_returns_the_later_version_of_a_backup(read: Read, is_client: bool) -> None:
    async def scenario(cluster: TestCluster) -> None:
        caller = await cluster.client() if is_client else cluster.member(0)
        await caller.map("users").set_many(dict.fromkeys(NAMES, "old"))
        for index in range(3):
            await run_on(cluster, index, partial(overwrite_backups, node_of(cluster, index)))

        assert ["new"] * len(NAMES) == await caller.run(lambda node: read(node.map("users")))

    def overwrite_backups(node: Node) -> None:
        replication = node._services.replication
        keys, now = [("users", encode_key(name)) for name in NAMES], replication.clock.monotonic()
        for partition, replica in replication.replicas.items():
            for record in () if partition in replication.owned else replica.records_for(keys, now):
                later = replace(record, value=encode_value("new"), hlc=record.hlc + 1)
                replication.apply_records(replica, [later])

    run_cluster(scenario, size=3, read_quorum=2, partition_count=7)


@cluster_test("simulated", size=2, read_quorum=2)
async def test_a_quorum_read_of_many_keys_takes_one_round_trip_to_each_backup(
    cluster: TestCluster,
) -> None:
    users, entries = (await cluster.client()).map("users"), {key: key for key in range(2000)}
    await users.set_many(entries)
    cluster.link(0, 1, latency=0.1)
    started_at = cluster.now()

    assert entries == await users.get_many(list(entries))

    assert 0.1 <= cluster.now() - started_at < 0.2


@pytest.mark.parametrize(
    "write",
    [
        pytest.param(lambda batch: batch.delete("absent"), id="delete"),
        pytest.param(lambda batch: batch.compare_and_set("absent", 7, 8), id="compare_and_set"),
        pytest.param(lambda batch: batch.incr("text"), id="incr"),
    ],
)
@pytest.mark.parametrize("has_new_epoch", [False, True], ids=["same epoch", "new epoch"])
def test_a_pipeline_behind_quorum_reads_spares_later_writes(
    write: Callable[[Pipeline[object]], object], has_new_epoch: bool
) -> None:
    """The retry changes nothing and returns, while the owner still runs the reads of the first attempt."""

    async def send(users: DistributedMap[object]) -> None:
        with suppress(BatchError):
            async with users.pipeline() as batch:
                for key in range(40):
                    batch.get(key)
                write(batch)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users, client = cluster.member(owner).map("users"), await cluster.client()
        await users.set("text", "ada")
        cluster.link(owner, backup, latency=0.08)
        await client.run(lambda one: send(one.map("users")))
        if has_new_epoch:  # The owner discards the result of the retry.
            partitions = node_of(cluster, owner)._services.replication.partitions
            await run_on(cluster, owner, lambda: partitions.report_fenced([0]))
            await cluster.sleep(0.2)

        await users.set_many({"absent": 7, "text": 7})
        await cluster.sleep(3)

        assert {"absent": 7, "text": 7} == await users.get_many(["absent", "text"])

    run_cluster(scenario, size=2, read_quorum=2, partition_count=1)


@cluster_test("simulated", size=2, read_quorum=2, partition_count=1)
async def test_an_increment_that_a_quorum_read_takes_from_a_backup_is_not_repeated(
    cluster: TestCluster,
) -> None:
    """Only the backup has the first attempt, as after a rollback by a fenced owner."""
    owner, key, one = await cluster.owner_of(0), encode_key("hits"), encode_value(1)
    users = cluster.member(owner).map("users")
    await users.set("hits", 0)
    replication = node_of(cluster, 1 - owner)._services.replication

    def increment_on_the_backup() -> None:
        replica, now = replication.replica_of(0), replication.clock.monotonic()
        [record] = replica.records_for([("users", key)], now)
        replication.apply_records(replica, [replace(record, value=one, hlc=record.hlc + 1)])
        replication.remember(replica, [OperationRecord(7, "users", key, pack_reply(Value(one)))])

    await run_on(cluster, 1 - owner, increment_on_the_backup)
    assert 1 == await users.get("hits")

    retry = Modify("users", 0, key, 7, Modification.INCREMENT, b"", NEVER, 1)
    await cluster.member(owner).run(lambda node: node._services.router.call_owner(0, retry))

    assert 1 == await users.get("hits")


async def _add(users: DistributedMap[object], key: str) -> bool:
    return await users.add(key, 1)


async def _increment(users: DistributedMap[object], key: str) -> bool:
    return 1 == await users.incr(key)


async def _add_in_a_pipeline(users: DistributedMap[object], key: str) -> bool:
    async with users.pipeline() as batch:
        added = batch.add(key, 1)
    return added.result()


@pytest.mark.parametrize("is_batch", [False, True], ids=["set", "set_many"])
@pytest.mark.parametrize(
    ("create", "settings"),
    [
        pytest.param(_add, {"read_quorum": 2}, id="add"),
        pytest.param(_increment, {"read_quorum": 2}, id="incr"),
        pytest.param(_add_in_a_pipeline, {}, id="pipeline"),
        pytest.param(
            _add,
            {"stores": {"users": StoreConfig(store=RecordingStore(), write=None)}},
            id="store",
        ),
    ],
)
def test_a_retry_is_not_refused_because_of_a_write_that_was_rolled_back(
    create: Callable[[DistributedMap[object], str], Coroutine[object, object, bool]],
    settings: dict[str, Any],  # Any: fields of ClusterConfig
    is_batch: bool,
) -> None:
    """The owner refuses the first attempt, is replaced, and has the partition back before the retry."""

    async def scenario(cluster: TestCluster) -> None:
        partition_of = node_of(cluster, 0).map("users").partition_of
        key = await anext(k for k in NAMES if await cluster.owner_of(partition_of(k)) == 1)
        writer, caller = await cluster.client(), await cluster.client(operation_timeout=30)
        for client in (writer, caller):
            await client.map("users").get(key)
        forbid_tunnels(cluster)
        cluster.cut(1, 0)
        users = writer.map("users")
        write = users.set_many({key: "text"}) if is_batch else users.set(key, "text")
        writing = asyncio.gather(write, return_exceptions=True)
        await cluster.sleep(0.01)
        creating = asyncio.ensure_future(caller.run(lambda one: create(one.map("users"), key)))
        await cluster.sleep(0.01)
        cuts = [(client.index, index) for client in (writer, caller) for index in (0, 1)]
        cluster.set_cuts([*cuts, (1, 0)])
        await cluster.pause(1)
        await cluster.sleep(3.2)
        cluster.set_cuts(cuts)
        await cluster.resume(1)
        await cluster.sleep(4)
        await writing
        assert 1 == await cluster.owner_of(partition_of(key))

        cluster.set_cuts(cuts[:2])

        assert await creating
        assert 1 == await cluster.member(0).map("users").get(key)

    run_cluster(scenario, size=2, partition_count=8, operation_timeout=30, **settings)


def test_a_key_that_expires_during_a_quorum_read_is_loaded() -> None:
    """A read-through map reports a miss only if the store lacks the row."""

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        users = cluster.member(owner).map("users")
        await users.set("ada", 1, ttl=0.1)
        cluster.link(1 - owner, owner, latency=0.2)

        assert await users.get("ada") == 1

    stores = {"users": StoreConfig(store=RecordingStore())}
    run_cluster(scenario, size=2, read_quorum=2, partition_count=1, stores=stores)


@pytest.mark.slow
@cluster_test("simulated", size=5, replica_count=3, member_quorum=3)
async def test_the_minority_of_a_split_refuses(cluster: TestCluster) -> None:
    """The larger side serves; the smaller one says so once it has noticed."""
    await cluster.member(0).map("users").set_many({number: number for number in range(100)})

    cluster.partition([0, 1], [2, 3, 4])

    async def noticed() -> bool:
        sizes = [len(await member.members()) for member in cluster.members]
        return sizes == [2, 2, 3, 3, 3]

    await cluster.eventually(noticed, what="detection of the split")
    for index in (0, 1):
        with pytest.raises(NoQuorumError):
            await cluster.member(index).map("users").set("x", 1)
    for index in (2, 3, 4):
        found = await cluster.member(index).map("users").get_many(range(100))
        assert found == {number: number for number in range(100)}
    cluster.heal()
    await cluster.wait_for_convergence(5)


@cluster_test("simulated", size=4, replica_count=3, write_quorum=2)
async def test_a_copy_that_a_quorum_left_out_does_not_answer_for_a_silent_owner(
    cluster: TestCluster,
) -> None:
    """The read waits for the next owner, which queries the other replicas first."""
    key, (owner, late, _) = held_elsewhere(cluster)
    users = cluster.member(0).map("users")
    await users.set(key, "old")
    forbid_tunnels(cluster)
    cluster.link(owner, late, latency=LATE)
    await users.set(key, "new")

    await cluster.pause(owner)

    assert ["new"] * 3 == [await users.get(key) for _ in range(3)]
    await cluster.resume(owner)


@cluster_test("simulated", size=4, replica_count=3, write_quorum=2)
async def test_what_a_quorum_acknowledged_outlives_the_owner(cluster: TestCluster) -> None:
    """The next owner lacks the write, and fetches it from another replica before it serves."""
    key, (owner, late, other) = held_elsewhere(cluster)
    users = cluster.member(0).map("users")
    await users.set(key, 10)
    forbid_tunnels(cluster)
    cluster.cut(owner, late)
    assert 11 == await users.incr(key)

    await cluster.pause(other)
    await cluster.kill(owner)

    assert 11 == await read_while_it_stands_still(cluster, key, other)
    assert 12 == await users.incr(key)


@cluster_test("simulated", size=4, replica_count=3, write_quorum=2)
async def test_what_a_quorum_acknowledged_is_on_a_copy_that_was_struck_since(
    cluster: TestCluster,
) -> None:
    """The next owner also queries replicas that are still catching up."""
    key, (owner, late, other) = held_elsewhere(cluster)
    users = cluster.member(0).map("users")
    await users.set(key, 10)
    forbid_tunnels(cluster)
    cluster.link(owner, late, latency=LATE)
    assert 11 == await users.incr(key)

    await cluster.pause(other)
    for index in (0, owner, late):
        await strike(cluster, other, index)
    await cluster.kill(owner)

    assert 11 == await read_while_it_stands_still(cluster, key, other)


@pytest.mark.slow
@cluster_test("simulated", size=5, replica_count=3, write_quorum=2, partition_count=8)
async def test_a_leaving_replica_stays_until_the_next_owner_has_queried_it(
    cluster: TestCluster,
) -> None:
    """New replicas are no substitute while their owner lacks an acknowledged write."""
    key, (owner, late, leaving) = held_elsewhere(cluster)
    users = cluster.member(0).map("users")
    await users.set(key, 10)
    forbid_tunnels(cluster)
    cluster.cut(owner, late)
    assert 11 == await users.incr(key)
    cluster.link(leaving, late, latency=0.1)

    await cluster.kill(owner)
    await run_on(cluster, leaving, node_of(cluster, leaving)._services.membership.announce_leaving)

    assert 12 == await users.incr(key)


@pytest.mark.slow
@cluster_test("simulated", size=5, replica_count=3, write_quorum=2, partition_count=8)
async def test_a_migration_drops_no_replica_that_a_quorum_relies_on(cluster: TestCluster) -> None:
    """Only the leaving backup is fast. The owner dies as soon as the table has replaced that backup."""
    key, (owner, _, leaving) = held_elsewhere(cluster)
    node, caller = node_of(cluster, 0), await cluster.client()
    partition, leaver = node.map("users").partition_of(key), cluster.member(leaving).id
    forbid_tunnels(cluster)
    for other in {*range(5)} - {owner, leaving}:
        cluster.link(owner, other, latency=0.1)
    sums = []

    async def count() -> None:
        while leaver in node.partition_table().rows[partition].holders:
            sums.append(await caller.map("users").incr(key))
            await cluster.sleep(0.02)

    async with asyncio.TaskGroup() as group:
        group.create_task(count())
        membership = node_of(cluster, leaving)._services.membership
        await run_on(cluster, leaving, membership.announce_leaving)
        while leaver in node.partition_table().rows[partition].holders:
            await cluster.sleep(0.001)
        await cluster.kill(owner)

    sums.append(await caller.map("users").incr(key))
    assert list(range(1, len(sums) + 1)) == sums


@cluster_test("simulated", size=1, replica_count=3, write_quorum=2, partition_count=16)
async def test_a_deploy_that_raises_replica_count_drops_no_replica_that_a_quorum_relies_on(
    cluster: TestCluster,
) -> None:
    """The owner's setting allows four replicas, but the coordinator drops the only fast one of them."""
    for _ in range(4):
        await cluster.add_member(replica_count=4)
    await cluster.wait_for_convergence()
    key, (owner, slow, fast) = held_elsewhere(cluster)
    (joining,) = {1, 2, 3, 4} - {owner, slow, fast}
    node, users = node_of(cluster, 0), cluster.member(owner).map("users")
    partition = node.map("users").partition_of(key)

    async def leave(*indexes: int, until_replicas: int) -> None:
        for index in indexes:
            membership = node_of(cluster, index)._services.membership
            await run_on(cluster, index, membership.announce_leaving)
        while len(node.partition_table().rows[partition].replicas) != until_replicas:
            await cluster.sleep(0.001)

    await users.set(key, "old")
    forbid_tunnels(cluster)
    cluster.link(owner, joining, latency=0.4)
    await leave(slow, fast, until_replicas=4)
    await cluster.sleep(0.02)
    cluster.link(owner, slow, latency=0.4)
    cluster.link(owner, 0, latency=0.4)
    await users.set(key, "new")

    await leave(joining, until_replicas=3)
    await cluster.kill(owner)

    assert "new" == await cluster.member(0).map("users").get(key)


@cluster_test("simulated", size=1, replica_count=4, write_quorum=2, partition_count=64)
async def test_a_coordinator_with_a_lower_replica_count_drops_no_replica_that_a_quorum_relies_on(
    cluster: TestCluster,
) -> None:
    """A deploy has lowered the setting on one member, which takes over, and was then rolled back."""
    heir = await cluster.add_member(replica_count=3)
    for _ in range(4):
        await cluster.add_member()
    await cluster.sleep(5)
    node, index_of = node_of(cluster, 1), {one.id: one.index for one in cluster.members}

    def replicas(key: int) -> list[int]:
        row = node.partition_table().rows[node.map("users").partition_of(key)]
        return [index_of[one] for one in row.replicas]

    key = next(key for key in range(1000) if min(replicas(key)) > heir.index)
    owner, slow, fast, other = replicas(key)
    forbid_tunnels(cluster)
    cluster.link(owner, slow, latency=0.4)
    cluster.link(owner, other, latency=0.4)
    await cluster.member(owner).map("users").set(key, 1)

    await run_on(cluster, 0, node_of(cluster, 0)._services.membership.announce_leaving)
    await cluster.sleep(0.1)
    assert fast not in replicas(key)
    await cluster.kill(owner)

    assert 1 == await heir.map("users").get(key)


@cluster_test("simulated", size=1, replica_count=2, write_quorum=1, partition_count=16)
async def test_a_quorum_suffices_after_a_deploy_has_raised_replica_count(
    cluster: TestCluster,
) -> None:
    """The owner has kept the partition since the time of the old setting."""
    for _ in range(3):
        await cluster.add_member(replica_count=3)
    await cluster.wait_for_convergence()
    key, (owner, backup) = held_elsewhere(cluster)
    await cluster.remove_member(0)
    await cluster.sleep(5)
    cluster.link(owner, backup, latency=0.4)

    await cluster.member(owner).map("users").set(key, 1)

    assert not await cluster.member(backup).holds("users", key)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "leaver"), [(2, 1), (3, 1), (3, 2)])
def test_a_backup_that_always_lags_prevents_no_leave(size: int, leaver: int) -> None:
    """Under steady writes, the slowest backup lacks one at every instant. The leave has to wait for it."""

    async def scene(cluster: TestCluster) -> None:
        counts, node = (await cluster.client()).map("counts"), node_of(cluster, 1)
        key = next(key for key in range(100) if node.map("counts").owner_of(key) == node.id)
        cluster.link(1, 0, latency=0.03)
        sums = [await counts.incr(key)]

        async with asyncio.TaskGroup() as group:
            leaving = group.create_task(cluster.remove_member(leaver))
            while not leaving.done():
                sums.append(await counts.incr(key))
                await cluster.sleep(0.01)

        sums.append(await counts.incr(key))
        assert leaving.result()["complete"]
        assert list(range(1, len(sums) + 1)) == sums

    run_cluster(scene, size=size, replica_count=size, write_quorum=size - 1, partition_count=8)


@pytest.mark.slow
@pytest.mark.parametrize("is_owner_alive", [True, False])
def test_a_backup_without_a_replacement_stays_until_the_others_have_its_writes(
    *, is_owner_alive: bool
) -> None:
    """Only the leaving backup has the owner's write. The owner dies during the leave, or right after it."""

    async def scene(cluster: TestCluster) -> None:
        counts, node = cluster.member(0).map("counts"), node_of(cluster, 0)
        key = next(key for key in range(100) if node.map("counts").owner_of(key) == node.id)
        forbid_tunnels(cluster)
        cluster.cut(0, 1)
        assert 1 == await counts.incr(key)

        async with asyncio.TaskGroup() as group:
            leaving = group.create_task(cluster.remove_member(2))
            await asyncio.wait([leaving], timeout=0.3)
            if is_owner_alive and not leaving.done():
                cluster.heal()
                await leaving
            await cluster.kill(0)

        assert leaving.result()["complete"]
        assert 1 == await cluster.member(1).map("counts").get(key)

    run_cluster(scene, size=3, replica_count=3, write_quorum=2, partition_count=8)


@pytest.mark.parametrize("fault", ["the owner dies", "the slow backup is removed"])
def test_a_leaving_backup_outlasts_a_fault_during_its_wait(fault: str) -> None:
    """Only the leaving backup has the owner's write, and new tables reach that backup late."""

    async def scene(cluster: TestCluster) -> None:
        counts, node = cluster.member(1).map("counts"), node_of(cluster, 1)
        key = next(key for key in range(100) if node.map("counts").owner_of(key) == node.id)
        forbid_tunnels(cluster)
        cluster.link(0, 2, latency=0.15)
        cluster.link(1, 0, bandwidth=30_000)
        await counts.set(key, bytes(45_000))

        async with asyncio.TaskGroup() as group:
            leaving = group.create_task(cluster.remove_member(2))
            await cluster.sleep(0.6)
            if fault == "the slow backup is removed":
                slow, owned = cluster.member(0).id, node.partition_table().owned_by(node.id)
                coordinator = node_of(cluster, 0)._services.partitions
                coordinator._coordinator.strike(owned, slow)
                await run_on(cluster, 0, coordinator._wake.set)
                await leaving
            await cluster.kill(1)

        assert leaving.result()["complete"]
        assert await cluster.member(0).holds("counts", key)

    run_cluster(scene, size=3, replica_count=3, write_quorum=2, partition_count=2)


@pytest.mark.parametrize("leaver", ["the owner", "the fast backup"])
def test_a_leave_waits_for_a_write_that_is_overdue_on_a_backup(leaver: str) -> None:
    """The write timed out before the owner reported the slow backup, so it is no longer pending."""

    async def scene(cluster: TestCluster) -> None:
        owner, fast, slow = replicas_of_first(cluster)
        for source in (owner, fast):
            cluster.link(source, slow, bandwidth=30_000)
        await cluster.member(owner).map("shop").set("large", bytes(60_000))
        await cluster.sleep(0.6)

        receipt = await cluster.remove_member(owner if leaver == "the owner" else fast)

        assert receipt["complete"]
        assert 2 == len(await cluster.copies("shop", "large"))

    run_cluster(
        scene, size=3, replica_count=3, write_quorum=2, partition_count=1, operation_timeout=0.5
    )


async def strike(cluster: TestCluster, index: int, by: int) -> None:
    """Let an owner report that it cannot reach a member, and wait until all follow."""
    struck, owner = cluster.member(index).id, node_of(cluster, by)
    owned = sorted(owner._services.replication.owned)
    await run_on(cluster, by, lambda: owner._services.partitions.report_unreachable(struck, owned))
    for member in cluster.members:
        table = node_of(cluster, member.index)._services.partitions
        while member.index != index and any(struck in table.table.rows[p].replicas for p in owned):
            await cluster.sleep(0.001)


@cluster_test("simulated", size=4, replica_count=2, write_quorum=1, partition_count=64)
async def test_what_is_taken_over_is_served_before_its_new_copies_are_made(
    cluster: TestCluster,
) -> None:
    """They have nothing to say, however long it takes to fill them."""
    users, keys = cluster.member(0).map("users"), [f"k{number}" for number in range(2000)]
    await users.set_many(dict.fromkeys(keys, bytes(300)))
    for source, target in itertools.permutations(range(4), 2):
        cluster.link(source, target, bandwidth=300_000)

    await cluster.kill(1)
    await users.set_many(dict.fromkeys(keys[:200], 1))

    assert any(row.joining for row in node_of(cluster, 0).partition_table().rows)


@cluster_test("simulated", size=5, replica_count=2, write_quorum=1, partition_count=64)
async def test_a_copy_that_cannot_be_asked_holds_up_only_its_own_partitions(
    cluster: TestCluster,
) -> None:
    """The next owner queries all other replicas while it waits."""
    await cluster.sleep(FORMER_SECONDS)  # Holders that the start has dropped would be queried, too.
    silent, dead = cluster.member(2).id, cluster.member(4).id
    rows = node_of(cluster, 0).partition_table().rows
    lost = {partition for partition, row in enumerate(rows) if row.replicas[0] == dead}
    await cluster.pause(2)
    await cluster.kill(4)

    async def are_others_served() -> bool:
        owned = [node_of(cluster, index)._services.replication.owned for index in (0, 1, 3)]
        taken = [one for by_partition in owned for p, one in by_partition.items() if p in lost]
        is_held_up = [silent in ownership.row.holders for ownership in taken]
        return len({*is_held_up}) == 2 and is_held_up == [not one.settled for one in taken]

    await cluster.eventually(are_others_served, within=1.0)  # Before the silent one counts as dead.
    await cluster.resume(2)


@pytest.mark.slow
@cluster_test("simulated", size=4, replica_count=3, write_quorum=2)
async def test_a_copy_that_cannot_be_asked_holds_up_nothing_for_ever(cluster: TestCluster) -> None:
    """Others reach it, so that it is not declared dead; the two are as good as divided."""
    key, (owner, heir, other) = held_elsewhere(cluster)
    users = cluster.member(0).map("users")
    await users.set(key, 10)
    forbid_tunnels(cluster)
    cluster.cut(heir, other)
    cluster.cut(other, heir)
    await cluster.kill(owner)

    with patch("cache.cluster.replication.settler.logger") as logger:
        await cluster.sleep(SETTLE_TIMEOUT + 10.0)

    assert 10 == await users.get(key)
    assert cluster.members[other].id in [call.args[1] for call in logger.warning.call_args_list]
    assert node_of(cluster, heir).stats().readings["repair.settling_timeouts"] > 0


@pytest.mark.slow
@cluster_test("simulated", size=4, replica_count=2, write_quorum=2, partition_count=8)
async def test_a_full_write_quorum_includes_the_extra_replicas_of_a_migration(
    cluster: TestCluster,
) -> None:
    """Any backup may serve a read, so none may lack an acknowledged write."""
    key, (owner, backup) = held_elsewhere(cluster)
    node, users = node_of(cluster, owner), cluster.member(0).map("users")
    partition = node.map("users").partition_of(key)
    await users.set(key, "old")

    async def release_nothing(partitions: list[int]) -> list[int]:
        return []

    async def has_extra_replica() -> bool:
        return len(node.partition_table().rows[partition].replicas) > 2

    node._services.partitions.set_releaser(release_nothing)
    await run_on(cluster, owner, node._services.membership.announce_leaving)
    await cluster.eventually(has_extra_replica, what="the new replica")
    forbid_tunnels(cluster)
    cluster.link(owner, backup, latency=0.4)

    await users.set(key, "new")

    await cluster.kill(owner)

    assert "new" == await users.get(key)


def test_a_backup_reads_nothing_old_if_only_its_owner_has_a_lower_quorum() -> None:
    """Members differ while a rolling deploy changes `write_quorum`."""

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.add_member(write_quorum=2)
        await cluster.wait_for_convergence()
        node = node_of(cluster, 0)
        rows, partition_of = node.partition_table().rows, node.map("users").partition_of
        key = next(key for key in range(100) if rows[partition_of(key)].owner == owner.id)
        index_of = {member.id: member.index for member in cluster.members}
        late = index_of[rows[partition_of(key)].replicas[1]]
        users = cluster.member(late).map("users")
        await users.set(key, "old")
        forbid_tunnels(cluster)
        cluster.link(owner.index, late, latency=2 * LATE)
        await owner.map("users").set(key, "new")

        await cluster.pause(owner.index)

        assert "new" == await users.get(key)

    run_cluster(scenario, size=2, replica_count=3, partition_count=4)


@pytest.fixture
def unpinned(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let owners evict any write that a backup lacks, as they evict the value of a factory."""
    monkeypatch.setattr(Commits, "_pin", lambda *_: None)


async def _evict_while_a_backup_lags(cluster: TestCluster) -> tuple[int, int]:
    """Overwrite and evict "ada" without the first backup; return the owner and the second backup."""
    owner, lagging, other = replicas_of_first(cluster)
    users = cluster.member(owner).map("users")
    await users.set("ada", "old")
    await cluster.sleep(0.1)
    cluster.link(owner, lagging, latency=10.0)
    await users.set("ada", "new")
    await users.set_many({"bob": 1, "eve": 1})
    assert not await cluster.member(other).holds("users", "ada")
    return owner, other


@pytest.mark.parametrize("kept", [0, 2], ids=["empty backup", "other keys"])
@pytest.mark.usefixtures("unpinned")
def test_a_promoted_backup_repeats_the_evictions_that_it_missed(kept: int) -> None:
    """The quorum has overwritten and evicted a key, and only the promoted backup still has the old value."""

    async def scenario(cluster: TestCluster) -> None:
        owner, other = await _evict_while_a_backup_lags(cluster)
        if not kept:
            services = node_of(cluster, other)._services
            await run_on(cluster, other, lambda: _evict_all(services.replication.replica_of(0)))

        await cluster.kill(owner)

        found = await cluster.member(other).map("users").get_many(["ada", "bob", "eve"])
        assert dict.fromkeys(["bob", "eve"][:kept], 1) == found

    maps = {"users": MapPolicy(max_entries=2)}
    run_cluster(scenario, size=3, replica_count=3, write_quorum=2, partition_count=1, maps=maps)


@pytest.mark.parametrize("roles", ["".join(roles) for roles in itertools.permutations("LOE")])
@pytest.mark.parametrize("slow", "LOE")
@pytest.mark.parametrize("is_empty", [False, True], ids=["other keys", "no other key"])
@pytest.mark.usefixtures("unpinned")
def test_a_promoted_backup_takes_no_value_that_another_backup_has_evicted(
    roles: str, slow: str, is_empty: bool
) -> None:
    """One backup lacks the key (L), one has the old value (O), and one has evicted the new value (E)."""

    async def scenario(cluster: TestCluster) -> None:
        owner, *backups = replicas_of_first(cluster)
        backup = dict(zip(roles, backups, strict=True))
        users = cluster.member(owner).map("users")
        for role, value in ("L", "old"), ("O", "new"):
            cluster.link(owner, backup[role], latency=30.0)
            await users.set("ada", value)
            await cluster.sleep(0.05)
        await users.set_many({"bob": 1, "eve": 1})
        if is_empty:
            replica = node_of(cluster, backup["E"])._services.replication.replica_of(0)
            await run_on(cluster, backup["E"], lambda: _evict_all(replica))
        if backup[slow] != backups[0]:
            cluster.link(backups[0], backup[slow], latency=0.05)

        await cluster.kill(owner)

        expected = {} if is_empty else {"bob": 1, "eve": 1}
        users = cluster.member(backups[0]).map("users")
        assert expected == await users.get_many(["ada", "bob", "eve"])
        await cluster.sleep(5)
        assert expected == await users.get_many(["ada", "bob", "eve"])

    maps = {"users": MapPolicy(max_entries=2)}
    run_cluster(scenario, size=4, replica_count=4, write_quorum=2, partition_count=1, maps=maps)


@pytest.mark.parametrize("is_loaded", [False, True], ids=["written", "loaded"])
@pytest.mark.usefixtures("unpinned")
def test_a_promoted_backup_that_dies_amid_its_merges_restores_no_evicted_value(
    is_loaded: bool,
) -> None:
    """The merges arrive, and the evictions that follow them do not."""
    store = RecordingStore()
    store.rows = {"ada": "old"}

    async def scenario(cluster: TestCluster) -> None:
        owner, lacking, outdated, evicting = replicas_of_first(cluster)
        users = cluster.member(owner).map("users")
        cluster.link(owner, lacking, latency=30.0)
        await (users.get("ada") if is_loaded else users.set("ada", "old"))
        await cluster.sleep(0.05)
        cluster.link(owner, outdated, latency=30.0)
        await users.set("ada", "new")
        await cluster.sleep(0.05)
        await users.set_many({"bob": 1, "eve": 1})
        await users.delete("bob")

        with patch.object(node_of(cluster, lacking)._services.commits, "drop"):
            await cluster.kill(owner)
            await cluster.sleep(0.5)
            await cluster.kill(lacking)

        expected = {"ada": "new", "eve": 1} if is_loaded else {"eve": 1}
        assert expected == await cluster.member(evicting).map("users").get_many(["ada", "eve"])

    run_cluster(
        scenario,
        size=4,
        replica_count=4,
        write_quorum=2,
        partition_count=1,
        maps={"users": MapPolicy(max_entries=2)},
        stores={"users": StoreConfig(store=store)} if is_loaded else {},
    )


@cluster_test("simulated", size=3, replica_count=3, write_quorum=2, partition_count=1)
async def test_a_promoted_backup_that_lags_far_behind_keeps_its_healthy_backup(
    cluster: TestCluster,
) -> None:
    """A burst of merges would delay the confirmations, so the coordinator would remove that backup."""
    owner, lagging, other = replicas_of_first(cluster)
    cluster.link(owner, lagging, latency=30.0)
    await cluster.member(owner).map("users").set_many({f"k{n}": bytes(10_000) for n in range(200)})
    cluster.link(lagging, other, bandwidth=1e6)
    replicas = node_of(cluster, 0).partition_table().rows[0].replicas

    await cluster.kill(owner)

    for _ in range(50):
        await cluster.sleep(0.1)
        assert replicas[1:] == node_of(cluster, lagging).partition_table().rows[0].replicas[-2:]


@cluster_test("simulated", size=3, replica_count=3, write_quorum=2, partition_count=1)
async def test_an_increment_that_a_promoted_backup_fetches_is_not_repeated(
    cluster: TestCluster,
) -> None:
    owner, promoted, _ = replicas_of_first(cluster)
    users = cluster.member(promoted).map("users")
    await users.set("visits", 0)
    cluster.link(owner, promoted, latency=30.0)  # It delays the write and the response.
    increment = asyncio.ensure_future(users.incr("visits"))
    await cluster.sleep(0.05)

    await cluster.kill(owner)

    assert (1, 1) == (await increment, await users.get("visits"))


@cluster_test("simulated", size=4, replica_count=4, write_quorum=2, partition_count=1)
async def test_a_postponed_merge_extends_no_time_to_live(cluster: TestCluster) -> None:
    owner, promoted, _, slow = replicas_of_first(cluster)
    cluster.link(owner, promoted, latency=30.0)
    cluster.link(owner, slow, latency=30.0)
    cluster.link(promoted, slow, latency=0.2)
    await cluster.member(owner).map("users").set("ada", 1, ttl=3)

    await cluster.kill(owner)

    users = cluster.member(promoted).map("users")
    async with asyncio.TaskGroup() as group:
        group.create_task(cluster.sleep(3.05))
        assert 1 == await users.get("ada")
    assert await users.get("ada") is None


@cluster_test("simulated", size=3, replica_count=3, write_quorum=2, partition_count=1)
async def test_a_promoted_backup_is_not_settled_while_another_backup_lacks_a_write(
    cluster: TestCluster,
) -> None:
    """A deploy script would otherwise stop the only member that has the write."""
    owner, promoted, lagging = replicas_of_first(cluster)
    cluster.link(owner, lagging, latency=30.0)
    await cluster.member(owner).map("users").set("ada", 1)
    cluster.link(promoted, lagging, latency=0.05)

    await cluster.kill(owner)

    while not ((stats := node_of(cluster, promoted).stats()).owned and stats.settled):
        await cluster.sleep(0.001)
    assert await cluster.member(lagging).holds("users", "ada")


@cluster_test("simulated", size=3, replica_count=3, write_quorum=2, partition_count=1)
async def test_an_owner_is_not_settled_while_only_a_dead_backup_has_confirmed_a_write(
    cluster: TestCluster,
) -> None:
    """A backup that lags unsettles nothing until the write has lost its quorum."""
    owner, fast, lagging = replicas_of_first(cluster)
    cluster.link(owner, lagging, latency=0.3)
    await cluster.member(owner).map("users").set("ada", 1)
    assert node_of(cluster, owner).stats().settled

    await cluster.kill(fast)

    while not ((stats := node_of(cluster, owner).stats()).members == 2 and stats.settled):
        await cluster.sleep(0.001)
    assert await cluster.member(lagging).holds("users", "ada")


@pytest.mark.parametrize("first", ["remove_member", "kill"])
def test_a_promotion_under_writes_does_not_delay_the_next_leave(first: str) -> None:
    """Writes in flight make all digests differ, so a round of anti-entropy outlasts `leave_timeout`."""

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        for other in (0, 1, 3):
            cluster.link(2, other, latency=0.1)
            cluster.link(other, 2, latency=0.1)

        async def write() -> None:
            with suppress(CacheError):
                await users.set_many(dict.fromkeys(range(100), 1))

        async def depart() -> None:
            await cluster.sleep(0.5)
            await getattr(cluster, first)(3)
            while node_of(cluster, 0).stats().members > 3:
                await cluster.sleep(0.05)
            receipt = await cluster.remove_member(1)
            assert receipt["complete"]
            assert receipt["seconds"] < 8

        async with asyncio.TaskGroup() as group:
            departing = group.create_task(depart())
            while not departing.done():
                group.create_task(write())
                await cluster.sleep(0.1)

    run_cluster(scenario, size=4, replica_count=3, write_quorum=2, partition_count=64)


def _evict_all(replica: PartitionReplica) -> None:
    while (victim := replica.victim("users", ())) is not None:
        replica.drop(victim)


@cluster_test("simulated", size=4, replica_count=3, write_quorum=2, partition_count=1)
async def test_a_promoted_backup_compares_no_buckets_with_an_empty_joiner(
    cluster: TestCluster,
) -> None:
    """The comparison would delay the failover by a time that grows with the data."""
    owner = await cluster.owner_of(0)
    await cluster.member(owner).map("users").set("ada", 1)
    await cluster.sleep(0.1)

    compare = Comparer.differing_buckets
    with patch.object(
        Comparer, "differing_buckets", autospec=True, side_effect=compare
    ) as compared:
        await cluster.kill(owner)
        assert 1 == await cluster.member((owner + 1) % 4).map("users").get("ada")

    assert 0 == compared.call_count


@pytest.mark.usefixtures("unpinned")
def test_a_promoted_backup_repeats_a_missed_eviction_of_a_key_that_was_loaded_again() -> None:
    """The loaded value has a lower version than the overwritten one, although it is the later one."""

    async def scenario(cluster: TestCluster) -> None:
        owner, other = await _evict_while_a_backup_lags(cluster)
        assert "new" == await cluster.member(owner).map("users").get("ada")
        await cluster.sleep(0.1)
        assert await cluster.member(other).holds("users", "ada")

        await cluster.kill(owner)

        assert "new" == await cluster.member(other).map("users").get("ada")

    run_cluster(
        scenario,
        size=3,
        replica_count=3,
        write_quorum=2,
        partition_count=1,
        maps={"users": MapPolicy(max_entries=2)},
        stores={"users": StoreConfig(store=RecordingStore())},
    )


SMALL_BUFFER = LimitsConfig(
    send_buffer_bytes_max=4 << 20, frame_bytes_max=2 << 20, value_bytes_max=1 << 20
)


@cluster_test("simulated", size=2, partition_count=1, write_quorum=1, limits=SMALL_BUFFER)
async def test_writes_wait_for_a_backup_that_lags_by_the_send_buffer(cluster: TestCluster) -> None:
    """The owner keeps the acknowledged writes that the backup lacks, so its memory would grow."""
    owner = await cluster.owner_of(0)
    users, acknowledged = node_of(cluster, owner).map("users"), []

    async def write(keys: range) -> None:
        for key in keys:
            await users.set(key, bytes(1 << 19))
            acknowledged.append(key)

    for keys in (range(20), range(20, 40)):  # The second round shows that the lag has ended.
        await cluster.pause(1 - owner)
        writing = asyncio.ensure_future(run_on(cluster, owner, partial(write, keys)))
        await cluster.sleep(0.2)
        assert keys.start + 8 == len(acknowledged)

        await cluster.resume(1 - owner)
        await writing
        await cluster.sleep(0.2)


async def read_size(users: DistributedMap[bytes], key: int) -> int:
    """Return the size of a value as soon as its partition is served."""
    while True:
        with suppress(UnavailableError, NotOwnerError):
            return len(await users.get(key) or b"")


@pytest.mark.slow
def test_a_promoted_backup_behind_a_narrow_link_fetches_every_acknowledged_write() -> None:
    """The fetch takes long, and its concurrent requests time out."""

    async def scenario(cluster: TestCluster) -> None:
        users = node_of(cluster, 0).map("users")
        keys = [key for key in range(500) if users.owner_of(key) == cluster.member(1).id][:60]
        await cluster.member(0).map("users").set_many(dict.fromkeys(keys, b"old"))
        await cluster.sleep(15.0)
        for source in (0, 1):
            cluster.link(source, 2, bandwidth=200_000)
        for key in keys:
            await cluster.member(0).map("users").set(key, bytes(300_000))

        await cluster.kill(1)

        reads = (run_on(cluster, 0, partial(read_size, users, key)) for key in keys)
        assert {300_000} == set(await asyncio.gather(*reads))

    run_cluster(scenario, size=3, partition_count=32, replica_count=3, write_quorum=2)


@pytest.mark.slow
def test_a_promoted_backup_waits_for_a_replica_whose_link_has_a_backlog() -> None:
    """Even the first request for digests times out several times."""
    keys = range(600)

    async def scenario(cluster: TestCluster) -> None:
        users = node_of(cluster, 0).map("users")
        await cluster.member(0).map("users").set_many(dict.fromkeys(keys, b"old"))
        await cluster.sleep(15.0)
        cluster.link(1, 2, bandwidth=200_000)
        cluster.link(2, 0, bandwidth=200_000)

        async def write_owned(index: int) -> None:
            for key in keys:
                if users.owner_of(key) == cluster.member(index).id:
                    await cluster.member(index).map("users").set(key, bytes(20_000))

        await asyncio.gather(*map(write_owned, range(3)))
        await cluster.kill(1)

        reads = (run_on(cluster, 0, partial(read_size, users, key)) for key in keys[-100:])
        assert {20_000} == set(await asyncio.gather(*reads))

    run_cluster(scenario, size=3, seed=1, partition_count=32, replica_count=3, write_quorum=2)
