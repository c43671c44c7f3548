"""Only the right member can confirm a write, or declare a replica complete or unneeded."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import product
from typing import Any

import pytest

from cache.cluster import ClusterClient, DistributedMap, MapPolicy, StoreConfig
from cache.cluster.ids import MemberId
from cache.cluster.maps.messages import ClearEntries, Modification, Modify, Set
from cache.cluster.partitions.messages import CaughtUp, TableId
from cache.cluster.placement.table import Table
from cache.cluster.replication.entries import Entry, to_record
from cache.cluster.replication.handover import CONFIRM_TIMEOUT, THAW_TIMEOUT
from cache.cluster.replication.messages import Offer, ReplicatedEach, ReplicateEach, RetireBackup
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import NEVER, Done
from cache.codec import encode_key, encode_value
from cache.errors import UnavailableError
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from tests.integration.inside import forbid_tunnels, node_of, run_on

KEY = "ada"
FOR_EVER = float("inf")


async def placed(cluster: TestCluster) -> tuple[int, int, list[int]]:
    """Store a key; return (partition, its owner, who else has a copy) with members by index."""
    await cluster.member(0).map("users").set(KEY, 1, tags=["t"])
    partition = node_of(cluster, 0).map("users").partition_of(KEY)
    owner = await cluster.owner_of(partition)
    return partition, owner, [i for i in await cluster.copies("users", KEY) if i != owner]


def increment(partition: int, number: int = 7) -> Modify:
    """Return a request to add 1 to the key, as its caller repeats it."""
    place = ("users", partition, encode_key(KEY))
    return Modify(*place, number, Modification.INCREMENT, encode_value(0), NEVER, 1)


# -- writes ----------------------------------------------------------------------------------------


@cluster_test("simulated", size=3, partition_count=8)
async def test_removing_many_is_not_acknowledged_before_the_copies_did_it(
    cluster: TestCluster,
) -> None:
    """Invariant 1, for `clear` and `invalidate_tags`: the owner may die in the very next moment."""
    partition, owner, (holder,) = await placed(cluster)
    caller = 3 - owner - holder
    users = node_of(cluster, caller).map("users")
    copy = node_of(cluster, holder)._services.replication.replicas[partition]
    cluster.link(owner, holder, latency=0.05)  # What the caller asks of others is answered before.

    async def left_after(remove: Callable[[], Awaitable[int]]) -> bytes | None:
        await users.set(KEY, 1, tags=["t"])
        assert 1 == await remove()
        return copy.get("users", encode_key(KEY), 0.0)

    assert None is await run_on(cluster, caller, lambda: left_after(users.clear))
    assert None is await run_on(
        cluster, caller, lambda: left_after(lambda: users.invalidate_tags("t"))
    )


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_retry_is_not_acknowledged_before_the_copies_have_the_first_attempt(
    cluster: TestCluster,
) -> None:
    """The owner has applied the first attempt, but its successor may not have it yet."""
    partition, owner, (holder,) = await placed(cluster)
    structures = node_of(cluster, owner)._services.map_owner
    # Read committed also holds back the increment, so only the set depends on this rule alone.
    plain = Set("users", partition, encode_key(KEY), encode_value(5), NEVER, 8, 7)
    forbid_tunnels(cluster)
    cluster.cut(owner, holder)

    async def ask(request: Modify | Set) -> Any:  # Any: a reply
        answer: Any = structures.dispatch(request)  # Any: here it has to be awaited
        return await answer

    async def ask_twice() -> int:
        asking = [asyncio.ensure_future(ask(one)) for one in (increment(partition), plain) * 2]
        answered, waiting = await asyncio.wait(asking, timeout=0.2)
        for one in waiting:
            one.cancel()
        return len(answered)

    assert 0 == await run_on(cluster, owner, ask_twice)
    assert cluster.heal() > 0


@cluster_test("simulated", size=3, partition_count=8, replica_count=3, write_quorum=2)
async def test_a_partition_is_not_handed_over_with_a_write_that_only_a_quorum_has(
    cluster: TestCluster,
) -> None:
    """The next owner may be the copy that lacks it."""
    partition, owner, (late, _) = await placed(cluster)
    node = node_of(cluster, owner)
    forbid_tunnels(cluster)
    cluster.cut(owner, late)

    async def write_and_release() -> list[int]:
        await node.map("users").set(KEY, 2)
        return await node._services.handover.release([partition])

    assert [] == await run_on(cluster, owner, write_and_release)
    cluster.heal()


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_retried_clear_resends_the_deletes_of_its_first_attempt(
    cluster: TestCluster,
) -> None:
    """The backup is reset by hand, as if the first attempt had timed out before it arrived there."""
    partition, owner, (holder,) = await placed(cluster)
    backup = node_of(cluster, holder)._services.replication.replicas[partition]
    before = backup.entry("users", encode_key(KEY))
    dispatch = node_of(cluster, owner)._services.map_owner.dispatch
    clear = partial(dispatch, ClearEntries("users", [partition], 7))
    await run_on(cluster, owner, clear)
    backup.restore("users", encode_key(KEY), before)

    await run_on(cluster, owner, clear)

    assert None is backup.get("users", encode_key(KEY), 0.0)


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_release_ends_with_its_table(cluster: TestCluster) -> None:
    """A new table thaws the partition, so it may have taken writes since the release began."""
    node = node_of(cluster, 0)
    users, services = node.map("users"), node._services
    key = next(key for key in range(100) if users.owner_of(key) == node.id)
    partition = users.partition_of(key)
    other = next(one for one in services.replication.owned if one != partition)
    cluster.link(0, 1, latency=0.2)

    async def release_during_a_change() -> list[int]:
        _, released, _ = await asyncio.gather(
            users.set(key, 1),
            services.handover.release([partition]),
            services.partitions.report_fenced([other]),
        )
        return released

    assert [] == await run_on(cluster, 0, release_during_a_change)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_released_partition_resumes_only_with_the_coordinators_response(
    cluster: TestCluster,
) -> None:
    """Another member may already serve it, by a table that has not arrived."""
    services = node_of(cluster, 1)._services
    partition, ownership = next(iter(services.replication.owned.items()))
    assert [partition] == await run_on(cluster, 1, partial(services.handover.release, [partition]))
    forbid_tunnels(cluster)
    cluster.cut(1, 0)

    await cluster.sleep(THAW_TIMEOUT + 2 * CONFIRM_TIMEOUT)

    assert not ownership.serving
    cluster.heal()

    async def serves() -> bool:
        return ownership.serving

    await cluster.eventually(serves)


@cluster_test("simulated", size=3, partition_count=8, replica_count=3, write_quorum=2)
async def test_no_backup_retires_while_another_may_lack_a_write(cluster: TestCluster) -> None:
    """The leaving backup may be the only one that has it."""
    partition, owner, (leaver, _) = await placed(cluster)
    await cluster.sleep(1.0)
    node, peer = node_of(cluster, owner), Peer(node_of(cluster, leaver).id, None)

    def retire(*, needs_repair: bool) -> object:
        if needs_repair:
            node._services.replication.request_repair(partition)
        return node._rpc._handlers[RetireBackup](RetireBackup([partition]), peer)

    assert Done() == await run_on(cluster, owner, partial(retire, needs_repair=False))
    with pytest.raises(UnavailableError, match="still relies"):
        await run_on(cluster, owner, partial(retire, needs_repair=True))


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_holder_refuses_gathered_writes_of_whoever_is_not_the_owner(
    cluster: TestCluster,
) -> None:
    """Invariant 2, where many writes of one message are looked at quickly."""
    partition, owner, (holder,) = await placed(cluster)
    former, other = node_of(cluster, owner), node_of(cluster, 3 - owner - holder)
    node = node_of(cluster, holder)
    row = node.partition_table().rows[partition]

    def is_refused(epoch: int, sender: MemberId) -> bool:
        key, value, timestamp = (
            encode_key(KEY),
            encode_value(2),
            node._services.replication.next_timestamp(),
        )
        message = ReplicateEach(
            "users", 1, [partition], [epoch], [key], [value], [timestamp], [(7, [0])], [NEVER]
        )
        reply = node._rpc._handlers[ReplicateEach](message, Peer(sender, None))
        assert isinstance(reply, ReplicatedEach)
        return [place for place, _ in reply.rejected] == [0]

    async def refused(epoch: int, sender: MemberId) -> bool:
        return bool(await run_on(cluster, holder, lambda: is_refused(epoch, sender)))

    def write_at_renewal(old: Table, new: Table) -> None:
        """Only the table rejects this write, because no message of the later epoch has arrived yet."""
        if old.rows[partition].epoch == row.epoch < new.rows[partition].epoch:
            at_renewal.append(is_refused(row.epoch, former.id))

    at_renewal: list[bool] = []
    node._services.partitions.subscribe(write_at_renewal)

    assert await refused(row.epoch, other.id)  # The other side of a split gave it this epoch, too.

    await run_on(cluster, owner, lambda: former._services.partitions.report_fenced([partition]))

    async def renewed() -> bool:
        return node.partition_table().rows[partition].epoch > row.epoch

    await cluster.eventually(renewed, what="a later epoch")
    assert [True] == at_renewal
    assert await refused(row.epoch, former.id)  # Sent before it heard of the later one.
    assert 1 == await cluster.member(owner).map("users").get(KEY)


# -- copies ----------------------------------------------------------------------------------------


@cluster_test("simulated", size=3, partition_count=8)
async def test_only_the_owner_reports_that_a_copy_is_complete(cluster: TestCluster) -> None:
    """Nobody else knows what the copy lacks; one that counts as complete may be the next owner."""
    partition, owner, (holder,) = await placed(cluster)
    joining = 3 - owner - holder
    reported: list[bool] = []
    coordinator = node_of(cluster, 0)

    def report(_: Table, table: Table) -> None:
        """Report the copy as soon as it is to be made, in the name of the member that is to have it."""
        member = node_of(cluster, joining).id
        if member in table.rows[partition].joining and not reported:
            version = TableId(version=table.id.version, coordinator=table.id.coordinator)
            handler = coordinator._rpc._handlers[CaughtUp]
            handler(CaughtUp(id=version, pairs=[(partition, member)]), Peer(member, None))
            reported.append(
                (partition, member) in coordinator._services.partitions._coordinator._caught_up
            )

    coordinator._services.partitions.subscribe(report)
    await cluster.kill(holder)
    await cluster.wait_for_convergence()

    assert [False] == reported


@cluster_test("simulated", size=3, partition_count=8, chunk_bytes=1024)
async def test_a_new_copy_has_the_results_that_make_retries_safe(cluster: TestCluster) -> None:
    """It may own the partition when the caller retries. The results fill several chunks."""
    partition, owner, (holder,) = await placed(cluster)
    numbers, structures = range(7, 57), node_of(cluster, owner)._services.map_owner
    for number in numbers:
        await run_on(cluster, owner, partial(structures.dispatch, increment(partition, number)))

    await cluster.kill(holder)
    await cluster.wait_for_convergence()

    copy = node_of(cluster, 3 - owner - holder)._services.replication.replicas[partition]
    assert [] == [number for number in numbers if copy.operations.get(number) is None]


@cluster_test("simulated", size=4, partition_count=8)
async def test_a_stray_copy_stays_until_the_coordinator_has_said_that_nobody_needs_it(
    cluster: TestCluster,
) -> None:
    """By a later table this member may be a copy again, or the owner that took the data no owner."""
    partition, owner, (holder,) = await placed(cluster)
    stray = next(i for i in (1, 2, 3) if i not in (owner, holder))
    node = node_of(cluster, stray)
    held = (
        node_of(cluster, owner)
        ._services.replication.replicas[partition]
        .entry("users", encode_key(KEY))
    )
    assert held is not None
    forbid_tunnels(cluster)
    cluster.cut(stray, 0)
    later = Entry(encode_value(2), held.hlc + 1, 7, FOR_EVER)
    node._services.replication.replica_of(partition).apply("users", encode_key(KEY), later)

    await run_on(cluster, stray, lambda: node._services.repair._offer(partition))

    assert 2 == await cluster.member(owner).map("users").get(KEY)
    assert partition in node._services.replication.replicas
    assert cluster.heal() > 0


@cluster_test("simulated", size=3, partition_count=8)
async def test_an_offer_is_not_acknowledged_before_the_backups_have_it(
    cluster: TestCluster,
) -> None:
    """The sender then drops its copy or deletes its dump, and the owner may die in the next moment."""
    partition, owner, (holder,) = await placed(cluster)
    sender = 3 - owner - holder
    copy = node_of(cluster, holder)._services.replication.replicas[partition]
    held = copy.entry("users", encode_key(KEY))
    assert held is not None
    later = Entry(encode_value(2), held.hlc + 1, 7, FOR_EVER)
    offer = Offer(partition, [to_record("users", encode_key(KEY), later, 0.0)], [])
    cluster.link(owner, holder, latency=0.05)

    async def backup_after_the_offer() -> bytes | None:
        await node_of(cluster, sender)._services.repair.bring(offer)
        return copy.get("users", encode_key(KEY), 0.0)

    assert later.value == await run_on(cluster, sender, backup_after_the_offer)


@cluster_test("simulated", size=2, partition_count=1, maps={"users": MapPolicy(max_entries=4)})
async def test_a_merge_takes_no_version_from_a_backup_whose_replacement_was_evicted(
    cluster: TestCluster,
) -> None:
    """The backup reports a version that beats the offered one. Meanwhile, the key is written and evicted."""
    partition, owner, (holder,) = await placed(cluster)
    node, key = node_of(cluster, owner), encode_key(KEY)
    copy = node_of(cluster, holder)._services.replication.replicas[partition]
    held = copy.entry("users", key)
    assert held is not None
    copy.apply("users", key, Entry(encode_value("backup"), held.hlc + 2, 7, FOR_EVER))
    offered = to_record(
        "users", key, Entry(encode_value("offered"), held.hlc + 1, 7, FOR_EVER), 0.0
    )
    cluster.link(holder, owner, latency=0.1)

    async def merge_while_writing() -> object:
        users = node.map("users")
        merging = asyncio.ensure_future(
            node._services.repair.bring(Offer(partition, [offered], []))
        )
        await cluster.sleep(0.01)
        await asyncio.gather(merging, *(users.set(one, "new") for one in (KEY, *range(8))))
        return await users.get(KEY)

    assert None is await run_on(cluster, owner, merge_while_writing)


# -- reads -----------------------------------------------------------------------------------------


async def _get_in_pipeline(users: DistributedMap[Any]) -> object:
    async with users.pipeline() as batch:
        value = batch.get(KEY)
    return value.result()


LOOKS: dict[str, Callable[[DistributedMap[Any]], Awaitable[object]]] = {
    "get": lambda users: users.get(KEY),
    "get_many": lambda users: users.get_many([KEY, "other"]),
    "get_entry": lambda users: users.get_entry(KEY),
    "exists": lambda users: users.exists(KEY),
    "ttl": lambda users: users.ttl(KEY),
    "get_or_set": lambda users: users.get_or_set(KEY, lambda: 0),
    "add": lambda users: users.add(KEY, 0),
    "compare_and_set": lambda users: users.compare_and_set(KEY, -1, 0),
    "invalidate_tags": lambda users: users.invalidate_tags("t"),
    "pipeline": _get_in_pipeline,
}
"""Calls that show the state of the key without changing it."""

WRITES: dict[str, Callable[[DistributedMap[Any], int], Awaitable[object]]] = {
    "set": lambda users, value: users.set(KEY, value),
    "set_many": lambda users, value: users.set_many({KEY: value}),
    "refresh": lambda users, value: users.get_or_set(KEY, lambda: value, min_ttl=FOR_EVER),
    "replace": lambda users, value: users.replace(KEY, value),
}


@cluster_test("simulated", size=3, partition_count=8)
async def test_no_call_sees_a_write_before_the_backups_have_it(cluster: TestCluster) -> None:
    partition, owner, (holder,) = await placed(cluster)
    copy = node_of(cluster, holder)._services.replication.replicas[partition]
    cluster.link(owner, holder, latency=0.05)

    async def backup_after(caller: int, write: str, look: str, value: int) -> bytes | None:
        users = node_of(cluster, caller).map("users")
        writing = asyncio.ensure_future(WRITES[write](users, value))
        await cluster.sleep(0.01)
        await LOOKS[look](users)
        held = copy.get("users", encode_key(KEY), 0.0)
        await writing
        return held

    cases = product((owner, 3 - owner - holder), WRITES, LOOKS)
    for value, (caller, write, look) in enumerate(cases, 2):
        held = await run_on(cluster, caller, partial(backup_after, caller, write, look, value))
        assert encode_value(value) == held, (caller, write, look)


@cluster_test("simulated", size=3, partition_count=1, read_quorum=2)
async def test_a_quorum_read_waits_for_a_write_that_follows_its_query(cluster: TestCluster) -> None:
    """The backup responds to the query before it receives the write."""
    partition, owner, (holder,) = await placed(cluster)
    copy = node_of(cluster, holder)._services.replication.replicas[partition]
    users = cluster.member(owner).map("users")
    cluster.link(owner, holder, latency=0.05)

    for value, read in enumerate((partial(users.get, KEY), partial(users.get_many, [KEY])), 2):
        reading = asyncio.ensure_future(read())
        await cluster.sleep(0.02)
        writing = asyncio.ensure_future(users.set(KEY, value))

        assert await reading in (value, {KEY: value})
        assert encode_value(value) == copy.get("users", encode_key(KEY), 0.0)
        await writing


@cluster_test("simulated", size=3, partition_count=1)
async def test_an_unconfirmed_write_delays_no_read_of_another_key(cluster: TestCluster) -> None:
    _, owner, (holder,) = await placed(cluster)
    users = cluster.member(owner).map("users")
    cluster.link(owner, holder, latency=0.2)
    writing = asyncio.ensure_future(users.set("other", 2))
    await cluster.sleep(0.01)

    assert 1 == await users.get(KEY)
    assert not writing.done()
    await writing


@pytest.mark.sim
@pytest.mark.parametrize("delay", ["write", "load"])
def test_a_key_that_waits_delays_no_read_in_the_same_batch(delay: str) -> None:
    rows = RecordingStore()

    async def use(client: ClusterClient) -> None:
        users = client.map("users")
        writing = asyncio.gather(*([users.set("other", 2)] if delay == "write" else []))
        await users.get(KEY)

        # The first read is sent alone, and the others form a batch.
        first, waiting, last = map(asyncio.ensure_future, map(users.get, (KEY, "other", KEY)))

        assert [1, 1, False] == [await first, await last, waiting.done()]
        assert 2 == await waiting
        await writing

    async def scenario(cluster: TestCluster) -> None:
        _, owner, (holder,) = await placed(cluster)
        client = await cluster.client()
        cluster.link(owner, holder, latency=0.5)
        rows.rows["other"], rows.before = 2, 0.5
        await client.run(use)

    stores = {"users": StoreConfig(store=rows, write=None)} if delay == "load" else {}
    run_cluster(scenario, partition_count=1, stores=stores)


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_cancelled_clear_does_not_cancel_another(cluster: TestCluster) -> None:
    """Both wait for the confirmation of the same write."""
    _, owner, (holder,) = await placed(cluster)
    users = node_of(cluster, owner).map("users")
    cluster.link(owner, holder, latency=0.2)

    async def race() -> int:
        first, second = asyncio.ensure_future(users.clear()), asyncio.ensure_future(users.clear())
        await cluster.sleep(0.01)
        first.cancel()
        await asyncio.wait([first, second])
        assert not second.cancelled()
        return second.result()

    assert 0 == await run_on(cluster, owner, race)
