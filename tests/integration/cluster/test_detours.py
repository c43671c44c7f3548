"""Other members forward requests between two peers that cannot reach each other."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cache.cluster import DistributedMap, LimitsConfig, Node
from cache.cluster.client.messages import Drain, ForwardRequest
from cache.cluster.maps.messages import CountEntries
from cache.cluster.owner.answers import outcomes
from cache.cluster.routing.forwarding import CONNECT_INTERVAL
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.encoding import encode_message
from cache.cluster.wire.registry import Request
from cache.errors import OverloadedError, RemoteProtocolError, UnavailableError
from cache.testing import MapHandle, TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of, run_on

KEYS = [f"key{number}" for number in range(40)]


async def _one() -> int:
    return 1


async def _use(counts: DistributedMap[Any]) -> list[object]:
    """Do everything once that an owner is asked for."""
    results: list[object] = list(await asyncio.gather(*(counts.incr(key) for key in KEYS)))
    await asyncio.gather(*(counts.set(f"{key}.set", 1) for key in KEYS))
    results += await asyncio.gather(*(counts.get_or_set(f"{key}.made", _one) for key in KEYS))
    async with counts.lock(KEYS[0], wait=1.0):
        results += (await counts.get_many(KEYS)).values()
    return [*results, await counts.size()]


USED = [*[1] * 120, 120]


@cluster_test("simulated", size=3, partition_count=16)
async def test_a_member_that_cannot_reach_another_uses_its_keys(cluster: TestCluster) -> None:
    """Gossip goes round the cut: nobody is dead, the table stays. Later the direct way is found again."""
    index = (await cluster.add_member(data=False)).index
    await cluster.wait_for_convergence()
    node = node_of(cluster, index)
    counts = node.map("counts")
    owners = node._services.partitions.table.owners
    forwarded = node._metrics.counter("router.forwarded")
    cluster.partition([index], [2])

    assert USED == await run_on(cluster, index, lambda: _use(counts))

    assert owners == node._services.partitions.table.owners
    assert forwarded.value
    cluster.heal()
    await cluster.sleep(2 * CONNECT_INTERVAL)
    await run_on(cluster, index, lambda: counts.get_many(KEYS))  # Connects.
    await cluster.sleep(1.0)
    before = forwarded.value
    await run_on(cluster, index, lambda: counts.get_many(KEYS))
    assert before == forwarded.value


@cluster_test("simulated", "sockets", size=3, faults=True, partition_count=16)
async def test_a_client_that_cannot_reach_one_member_uses_its_keys(cluster: TestCluster) -> None:
    """The cut acts like a firewall. An acknowledged write takes effect once, on any route."""
    client = await cluster.client()
    counts = client.map("counts")
    cluster.partition([client.index], [2])

    for expected in (1, 2):
        assert {expected} == {await counts.incr(key) for key in KEYS}
    assert len(KEYS) == await counts.size()
    assert await counts.delete_many(KEYS) == len(KEYS)
    assert client.stats().readings["router.forwarded"]


@cluster_test("simulated", size=3)
async def test_only_requests_of_maps_are_forwarded(cluster: TestCluster) -> None:
    """And only to members: nobody reaches through one what it could not ask for itself."""
    first, second = node_of(cluster, 0), node_of(cluster, 1)

    async def forwarded(to: str, request: Request) -> None:
        message = ForwardRequest(to, 1.0, encode_message(request))
        await first._rpc.call(second.address, message, timeout=2.0)

    with pytest.raises(RemoteProtocolError, match="Drain is not forwarded"):
        await run_on(cluster, 0, lambda: forwarded(cluster.member(2).id, Drain()))
    with pytest.raises(UnavailableError, match="not a member"):
        await run_on(cluster, 0, lambda: forwarded("stranger#1", CountEntries("m", [0])))


@pytest.mark.parametrize("pause", [0.0, 25.0])
def test_a_forwarded_write_that_was_repeated_elsewhere_takes_no_effect_later(pause: float) -> None:
    """The member that was to forward it stood still meanwhile, and goes on after others have written."""

    async def scenario(cluster: TestCluster) -> None:
        shop, key = await _cut_off_from_an_owner(cluster)
        other = cluster.member(1).map("shop")
        await shop.set(key, 0)
        await cluster.pause(0)

        took = 0.0
        while (
            took < 0.5
        ):  # Members take turns: one of these calls went through the one that stands still.
            began_at = cluster.now()
            assert not await shop.add(key, "added")
            took = cluster.now() - began_at
        await other.delete(key)
        await cluster.sleep(pause)
        await cluster.resume(0)
        await cluster.sleep(5.0)

        assert await other.get(key) is None

    run_cluster(scenario, size=3, partition_count=16)


async def _cut_off_from_an_owner(cluster: TestCluster) -> tuple[MapHandle, str]:
    """Return a map of a client that cannot reach member 2, and a key that this one owns."""
    await cluster.wait_for_convergence()
    client = await cluster.client()
    node = node_of(cluster, 2)
    key = next(key for key in KEYS if node.map("shop").owner_of(key) == node.id)
    cluster.partition([client.index], [2])
    return client.map("shop"), key


@cluster_test("simulated", size=3, partition_count=16)
async def test_writes_continue_on_a_member_that_cannot_reach_the_coordinator(
    cluster: TestCluster,
) -> None:
    users, items = cluster.member(1).map("users"), dict.fromkeys(range(100), 1)
    cluster.set_cuts([(0, 2), (2, 0)])
    await cluster.sleep(10)

    await users.set_many(items)

    assert items == await users.get_many(list(items))
    cluster.heal()


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("other", [0, 2], ids=["the coordinator", "another member"])
@pytest.mark.parametrize("dies", [True, False])
def test_a_broken_link_gets_temporary_backups(other: int, dies: bool) -> None:
    async def scene(cluster: TestCluster) -> None:
        users, items = cluster.member(2 - other).map("users"), dict.fromkeys(range(100), "new")
        cluster.set_cuts([(1, other), (other, 1)])
        await cluster.sleep(10)
        await users.set_many(dict.fromkeys(items, "old"))
        await cluster.sleep(15)
        await users.set_many(items)

        if dies:
            await cluster.kill(1)
        cluster.heal()
        await cluster.wait_for_convergence()

        assert items == await users.get_many(list(items))
        assert {2} == set(map(len, (await cluster.key_copies("users")).values()))

    run_cluster(scene, size=3, partition_count=16)


@cluster_test("simulated", size=2, partition_count=8, limits=LimitsConfig(in_flight_max=16))
async def test_forwarded_requests_leave_room_for_the_members_own(cluster: TestCluster) -> None:
    cluster.link(0, 1, latency=0.1)
    request = ForwardRequest(cluster.member(1).id, 5.0, encode_message(CountEntries("users", [])))

    async def flood(node: Node) -> None:
        forward = node._rpc._handlers[ForwardRequest]
        calls = [forward(request, Peer(None, None)) for _ in range(5)]
        with pytest.raises(OverloadedError, match="quarter"):
            forward(request, Peer(None, None))
        await outcomes(calls)

    await cluster.member(0).run(flood)


@pytest.mark.slow
@cluster_test("simulated", size=1, partition_count=32, host="a")
async def test_temporary_backups_go_to_a_third_host(cluster: TestCluster) -> None:
    for host in "abbcc":
        await cluster.add_member(host=host)
    await cluster.wait_for_convergence()
    cluster.set_cuts([cut for a in (0, 1) for b in (2, 3) for cut in ((a, b), (b, a))])
    await cluster.sleep(20)
    await cluster.member(4).map("users").set_many(dict.fromkeys(range(200), 1))
    await cluster.sleep(30)

    node = cluster.member(4).node
    hosts = {member.id: member.host for member in node.members()}
    assert {2} == {len({hosts[one] for one in row.replicas}) for row in node.partition_table().rows}
    cluster.heal()


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize(("replica_count", "leavers"), [(2, (0, 1)), (1, (1,))])
def test_a_leave_goes_round_a_broken_link(replica_count: int, leavers: tuple[int, ...]) -> None:
    async def scene(cluster: TestCluster) -> None:
        items = dict.fromkeys(range(100), "new")
        cluster.set_cuts([(1, 2), (2, 1)])
        await cluster.member(0).map("users").set_many(dict.fromkeys(items, "old"))
        await cluster.sleep(30)
        await cluster.member(0).map("users").set_many(items)

        await asyncio.gather(*map(cluster.remove_member, leavers))

        cluster.heal()
        assert items == await cluster.member(2).map("users").get_many(list(items))

    run_cluster(scene, size=3, partition_count=16, replica_count=replica_count)
