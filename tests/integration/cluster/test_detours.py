"""Other members relay the link between two peers that cannot reach each other."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

from cache import Cache
from cache.cluster import ClusterClient
from cache.cluster.ids import Address
from cache.cluster.net.detours import DIRECT_INTERVAL
from cache.cluster.net.transport import ProtocolFactory
from cache.testing import MapHandle, TestCluster, cluster_test, run_cluster
from cache.testing.sim.network import SimStream, SimTransport
from tests.support.inside import node_of, run_on

KEYS = [f"key{number}" for number in range(40)]


async def _one() -> int:
    return 1


async def _use(counts: Cache[Any]) -> list[object]:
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
    owners = node.partition_table().assignments
    cluster.partition([index], [2])

    assert USED == await run_on(cluster, index, lambda: _use(counts))

    assert owners == node.partition_table().assignments
    assert 1 == node.stats().readings["rpc.tunnels"]
    cluster.heal()
    await cluster.sleep(2 * DIRECT_INTERVAL)
    assert 0 == node.stats().readings["rpc.tunnels"]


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
    assert client.stats().readings["rpc.tunnels"]


def test_a_client_uses_the_keys_of_a_member_whose_address_leads_to_another() -> None:
    """The client's DNS has a stale answer, and the other member has got that IP address."""
    connect = SimTransport.connect

    async def scene(cluster: TestCluster) -> None:
        first, second, third = (member.address for member in cluster.members)

        async def misdirect(
            source: SimTransport, to: Address, factory: ProtocolFactory
        ) -> SimStream:
            is_stale = to == third and source._address not in (first, second, third)
            return await connect(source, second if is_stale else to, factory)

        with patch.object(SimTransport, "connect", misdirect):
            client = await cluster.client(seeds=[first])
            for expected in (1, 2):
                assert {expected} == {await client.map("counts").incr(key) for key in KEYS}
                await cluster.sleep(2 * DIRECT_INTERVAL)
                assert 1 == client.stats().readings["rpc.tunnels"]

    run_cluster(scene, size=3, partition_count=16)


@cluster_test("simulated", size=3, partition_count=16)
async def test_a_member_whose_address_leads_to_another_stays_alive(cluster: TestCluster) -> None:
    """The wrong member rejects the probe, which says nothing about the right one."""
    connect, node = SimTransport.connect, node_of(cluster, 0)
    first, second, third = (member.address for member in cluster.members)
    events: list[str] = []
    node._part.services.membership.note_listeners.append(lambda event, _: events.append(event))

    async def misdirect(source: SimTransport, to: Address, factory: ProtocolFactory) -> SimStream:
        return await connect(
            source, second if (source._address, to) == (first, third) else to, factory
        )

    with patch.object(SimTransport, "connect", misdirect):
        await run_on(cluster, 0, lambda: node._part.services.context.rpc.disconnect(third))
        await cluster.sleep(1.0)
        await cluster.wait_for_convergence()
        assert {1} == {await cluster.member(0).map("counts").incr(key) for key in KEYS}

    assert "member.dead" not in events
    assert 1 == node.stats().readings["rpc.tunnels"]


@pytest.mark.parametrize("has_links", [False, True])
def test_a_client_finds_the_only_member_that_it_reaches(has_links: bool) -> None:
    """Neither a missing link nor an idle one shows that a relay is out of reach."""

    async def scene(cluster: TestCluster) -> None:
        for _ in range(6):
            client = await cluster.client(seeds=[cluster.member(0).address], operation_timeout=2.0)
            counts = client.map(f"counts{client.index}")
            if has_links:
                await counts.size()
            cluster.partition([client.index], range(1, 8))

            assert [1, 1, 1] == [await counts.incr(key) for key in KEYS[:3]]
            await client.close()

    run_cluster(scene, size=8, partition_count=16)


@pytest.mark.parametrize("timeout", [0.02, 0.3])
def test_a_caller_that_cancels_each_slow_call_gets_a_tunnel(timeout: float) -> None:
    """No single call waits long enough for a ping, and no long poll uses the link."""

    async def scene(cluster: TestCluster) -> None:
        client = await cluster.client()
        await client.map("shop").size()
        await cluster.sleep(1.0)
        owner = cluster.member(2)
        key = next(key for key in KEYS if owner.node.map("shop").owner_of(key) == owner.id)
        cluster.partition([client.index], [owner.index])

        async def write(caller: ClusterClient) -> None:
            for _ in range(9):
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout):
                        await caller.map("shop").incr(key)
                await cluster.sleep(0.4 - timeout)

        await client.run(write)

        assert await owner.map("shop").exists(key)

    run_cluster(scene, size=3, partition_count=16)


@pytest.mark.parametrize("pause", [0.0, 25.0])
@pytest.mark.parametrize("seed", range(2))
def test_a_relayed_write_that_was_repeated_elsewhere_takes_no_effect_later(
    pause: float, seed: int
) -> None:
    """The relay is paused while it holds the write, and resumes after others have written.

    The seed chooses the relay. A paused coordinator counts as dead by then, so its write is rejected as late.
    """

    async def scenario(cluster: TestCluster) -> None:
        shop, key = await _cut_off_from_an_owner(cluster)
        other = cluster.member(2).map("shop")
        await shop.set(key, 0)
        await cluster.sleep(0.1)
        (relay,) = (
            index for index in (0, 1) if node_of(cluster, index)._part.services.context.rpc._relayed
        )
        await cluster.pause(relay)

        assert not await shop.add(key, "added")
        await shop.set(key, 1)  # The owner now discards the result of `add`.
        await other.delete(key)
        await cluster.sleep(pause)
        await cluster.resume(relay)
        await cluster.sleep(5.0)

        assert await other.get(key) is None

    run_cluster(scenario, size=3, seed=seed, partition_count=16)


@pytest.mark.sim
@pytest.mark.parametrize("seed", range(4))
def test_a_relayed_clear_that_was_repeated_elsewhere_removes_nothing_later(seed: int) -> None:
    """A `clear` has no number by which its owner could reject it as late."""

    async def scenario(cluster: TestCluster) -> None:
        shop, key = await _cut_off_from_an_owner(cluster)
        await shop.set(key, 0)
        await cluster.sleep(0.1)
        (relay,) = (
            index for index in (0, 1) if node_of(cluster, index)._part.services.context.rpc._relayed
        )
        await cluster.pause(relay)

        await shop.clear()
        await shop.set(key, 2)
        await cluster.resume(relay)
        await cluster.sleep(5.0)

        assert await cluster.member(2).map("shop").get(key) == 2

    run_cluster(scenario, size=3, seed=seed, partition_count=16)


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


async def _count(counts: MapHandle) -> set[int]:
    return set(await asyncio.gather(*(counts.incr(key) for key in KEYS)))


@pytest.mark.parametrize("cuts", [[(1, 2)], [(2, 1)], [(1, 2), (2, 1)]], ids=str)
def test_a_broken_link_costs_no_backup(cuts: list[tuple[int, int]]) -> None:
    async def scene(cluster: TestCluster) -> None:
        counts = cluster.member(0).map("counts")
        await _count(counts)
        table = node_of(cluster, 0).partition_table()
        cluster.set_cuts(cuts)

        assert {2} == await _count(counts)
        cluster.heal()
        await cluster.sleep(2 * DIRECT_INTERVAL)
        assert {3} == await _count(counts)

        assert table.id == node_of(cluster, 0).partition_table().id

    run_cluster(scene, size=3, partition_count=16)


@pytest.mark.slow
@pytest.mark.parametrize("error", [ConnectionRefusedError, OSError])
def test_a_tunnel_passes_a_firewall_that_rejects_connections(error: type[OSError]) -> None:
    async def scene(cluster: TestCluster) -> None:
        rpc, blocked = node_of(cluster, 1)._part.services.context.rpc, node_of(cluster, 2).address
        counts, connect = cluster.member(1).map("counts"), rpc._transport.connect
        await _count(counts)

        async def reject(to: Address, factory: ProtocolFactory) -> asyncio.Transport:
            if to == blocked:
                raise error
            return await connect(to, factory)

        with patch.object(rpc._transport, "connect", reject):
            await run_on(cluster, 1, lambda: rpc.disconnect(blocked))
            assert {2} == await _count(counts)
            await cluster.wait_for_convergence()
            assert {3} == await _count(counts)
            assert rpc._links[blocked].relay

    run_cluster(scene, size=3, partition_count=16)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize(
    ("size", "link", "leaver", "victim"),
    [
        (3, (1, 2), 1, None),
        (3, (0, 1), None, 1),
        (4, (0, 1), 2, 0),
        (4, (2, 3), 2, 1),
        (4, (0, 3), None, 1),
    ],
    ids=str,
)
def test_no_leave_or_crash_beside_a_broken_link_loses_a_write(
    size: int, link: tuple[int, int], leaver: int | None, victim: int | None
) -> None:
    async def scene(cluster: TestCluster) -> None:
        counts = cluster.member(max(set(range(size)) - {leaver, victim})).map("counts")
        await _count(counts)
        cluster.set_cuts([link, link[::-1]])
        assert {2} == await _count(counts)
        assert {3} == await _count(counts)

        leaving = None if leaver is None else asyncio.ensure_future(cluster.remove_member(leaver))
        if victim is not None:
            await cluster.kill(victim)
        assert leaving is None or (await leaving)["complete"]
        await cluster.wait_for_convergence()

        assert {4} == await _count(counts)

    run_cluster(scene, size=size, partition_count=16)


@pytest.mark.slow
@cluster_test("simulated", size=1, partition_count=32, host="a")
async def test_backups_stay_on_other_hosts_while_two_hosts_are_cut_apart(
    cluster: TestCluster,
) -> None:
    for host in "abbcc":
        await cluster.add_member(host=host)
    await cluster.wait_for_convergence()
    cluster.set_cuts([cut for a in (0, 1) for b in (2, 3) for cut in ((a, b), (b, a))])
    await cluster.sleep(20)
    await cluster.member(4).map("users").set_many(dict.fromkeys(range(200), 1))
    await cluster.sleep(30)

    node = cluster.member(4).node
    hosts = {member.id: member.host for member in node.members()}
    assert {2} == {
        len({hosts[one] for one in row.replicas}) for row in node.partition_table().assignments
    }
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


@cluster_test("simulated", size=3, partition_count=16)
async def test_a_distant_client_gets_a_tunnel(cluster: TestCluster) -> None:
    """The two handshakes of a tunnel take longer than a stream may take to open."""
    client = await cluster.client(operation_timeout=20.0)
    for index in (0, 1):
        cluster.link(client.index, index, latency=0.22)
        cluster.link(index, client.index, latency=0.22)
    cluster.partition([client.index], [2])

    assert {1} == await _count(client.map("counts"))

    assert client.stats().readings["rpc.tunnels"]


@pytest.mark.slow
@cluster_test("simulated", size=3, partition_count=16)
async def test_reads_continue_while_the_route_to_their_owner_changes(
    cluster: TestCluster,
) -> None:
    """The direct link replaces a tunnel, which ends the calls that are in flight."""
    node = node_of(cluster, 1)
    counts = node.map("counts")
    for pair in itertools.permutations(range(3), 2):
        cluster.link(*pair, latency=0.02)
    cluster.set_cuts([(1, 2), (2, 1)])
    await _count(cluster.member(1).map("counts"))
    assert 1 == node.stats().readings["rpc.tunnels"]
    cluster.heal()
    loop = asyncio.get_running_loop()
    end = loop.time() + 2 * DIRECT_INTERVAL

    async def read(key: str) -> None:
        while loop.time() < end:
            assert 1 == await counts.get(key)
            await asyncio.sleep(0.05)

    await run_on(cluster, 1, lambda: asyncio.gather(*map(read, KEYS)))

    assert 0 == node.stats().readings["rpc.tunnels"]
