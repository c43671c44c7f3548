"""A stateful firewall drops a member's inbound connections or packets, but lets its own traffic pass."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from unittest.mock import patch

import pytest

from cache.cluster import ClusterConfig, Node
from cache.cluster.ids import VISITOR_TAG, Address
from cache.cluster.membership.messages import CallBack
from cache.cluster.membership.reachability import UNANSWERED_MAX
from cache.cluster.net.messages import Reply
from cache.cluster.net.rpc import Peer
from cache.cluster.net.transport import ProtocolFactory
from cache.errors import UnavailableError
from cache.testing import TestCluster, run_cluster
from cache.testing.sim.network import SimStream, SimTransport
from tests.support.inside import node_of, run_on
from tests.unit.consistent.groups import pause


class Firewall:
    """Drops the connections to every address that is not open, unless their source is trusted."""

    def __init__(self) -> None:
        self.open: set[Address] | None = None
        """None if all addresses are open."""
        self.trusted: set[Address] = set()
        self.dropped_count = 0

    def open_only(self, cluster: TestCluster, *indices: int) -> None:
        self.open = {cluster.member(index).address for index in indices}


@pytest.fixture
def firewall() -> Iterator[Firewall]:
    firewall, connect = Firewall(), SimTransport.connect

    async def filtered(source: SimTransport, to: Address, factory: ProtocolFactory) -> SimStream:
        if not (
            firewall.open is None or to in firewall.open or source._address in firewall.trusted
        ):
            firewall.dropped_count += 1
            await asyncio.Event().wait()
        return await connect(source, to, factory)

    with patch.object(SimTransport, "connect", filtered):
        yield firewall


@pytest.mark.sim
@pytest.mark.parametrize("has_data", [True, False])
def test_a_node_to_which_no_member_can_connect_does_not_join(
    firewall: Firewall, caplog: pytest.LogCaptureFixture, *, has_data: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        firewall.open_only(cluster, 0, 1)

        with pytest.raises(UnavailableError, match=r"cannot connect to this node.*firewall"):
            await cluster.add_member(data=has_data)

        assert [2, 2] == [
            len(node_of(cluster, one)._part.services.membership.names()) for one in (0, 1)
        ]

    run_cluster(scenario, size=2, partition_count=4)

    assert 1 == caplog.text.count("member.awaits_callback")


@pytest.mark.sim
@pytest.mark.parametrize("unanswered_count", range(1, UNANSWERED_MAX + 1))
def test_a_node_joins_unchecked_only_if_no_member_reports(
    firewall: Firewall, unanswered_count: int
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        firewall.open_only(cluster, 0)
        rpc, requests = node_of(cluster, 0)._part.services.context.rpc, count(1)
        call_back = rpc._handlers[CallBack]

        def fail_at_first(message: CallBack, peer: Peer) -> Reply | Awaitable[Reply]:
            if next(requests) <= unanswered_count:
                raise UnavailableError("no report")
            firewall.open = None
            return call_back(message, peer)

        rpc._handlers[CallBack] = fail_at_first

        await cluster.add_member()

        assert (unanswered_count < UNANSWERED_MAX) == (firewall.open is None)
        firewall.open = None

    run_cluster(scenario, size=1, partition_count=4)


@pytest.mark.sim
@pytest.mark.parametrize("returns", [True, False])
def test_a_node_that_has_failed_the_check_forms_a_cluster_only_if_the_members_stay_away(
    firewall: Firewall, *, returns: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        firewall.open_only(cluster, 0, 1)
        start = asyncio.ensure_future(cluster.add_member(peers=(cluster.member(0).address,)))
        await cluster.sleep(5.0)

        await cluster.kill(0)
        await cluster.sleep(3.0)

        if returns:
            await cluster.restart(0)
            with pytest.raises(UnavailableError, match="cannot connect"):
                await start
        else:
            await cluster.kill(1)
            assert 1 == len(await (await start).members())

    run_cluster(scenario, size=2, partition_count=4)


@pytest.mark.sim
def test_the_start_continues_when_the_firewall_opens(firewall: Firewall) -> None:
    async def scenario(cluster: TestCluster) -> None:
        firewall.open_only(cluster, 0)
        start = asyncio.ensure_future(cluster.add_member())
        await cluster.sleep(15.0)
        assert not start.done()

        firewall.open = None

        await start
        await cluster.wait_for_convergence(2)

    run_cluster(scenario, size=1, partition_count=4)


@pytest.mark.sim
def test_one_member_that_can_connect_suffices(firewall: Firewall) -> None:
    """That member is not among the node's peers. It relays the connections of the other one."""

    async def scenario(cluster: TestCluster) -> None:
        firewall.open_only(cluster, 0, 1)
        firewall.trusted = {cluster.member(1).address}

        await cluster.add_member(peers=(cluster.member(0).address,))

        await cluster.wait_for_convergence(3)
        assert firewall.dropped_count

    run_cluster(scenario, size=2, partition_count=4)


@pytest.mark.sim
def test_a_visitor_behind_the_same_firewall_does_not_let_a_node_in(firewall: Firewall) -> None:
    async def scenario(cluster: TestCluster) -> None:
        firewall.open_only(cluster, 0)
        visitor = await cluster.add_member(data=False, tags={VISITOR_TAG: "yes"})
        firewall.trusted = {visitor.address}

        with pytest.raises(UnavailableError, match="cannot connect"):
            await cluster.add_member(peers=(cluster.member(0).address,))

        firewall.open = None

    run_cluster(scenario, size=1, partition_count=4)


@contextmanager
def slow_dns(cluster: TestCluster, seconds: float) -> Iterator[None]:
    """Each present member needs `seconds` for its first lookup of a new node. Its connections share it."""
    members, connect = {one.address for one in cluster.members}, SimTransport.connect
    resolved_at: dict[tuple[Address, Address], float] = {}

    async def look_up(source: SimTransport, to: Address, factory: ProtocolFactory) -> SimStream:
        if to not in members:
            now = asyncio.get_running_loop().time()
            await pause(resolved_at.setdefault((source._address, to), now + seconds) - now)
        return await connect(source, to, factory)

    with patch.object(SimTransport, "connect", look_up):
        yield


@pytest.mark.sim
def test_a_node_joins_a_large_cluster_whose_members_need_a_slow_lookup() -> None:
    async def scenario(cluster: TestCluster) -> None:
        with slow_dns(cluster, 5.0):
            await cluster.add_member()

            await cluster.wait_for_convergence(17)

    run_cluster(scenario, size=16, partition_count=16)


@pytest.mark.sim
def test_the_last_member_waits_for_a_node_whose_callback_needs_a_slow_lookup() -> None:
    keys = dict.fromkeys(range(100), 1)

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set_many(keys)
        with slow_dns(cluster, 5.0):
            start = asyncio.ensure_future(cluster.add_member())
            await cluster.sleep(0.5)

            receipt = await cluster.remove_member(0)

            assert receipt["complete"]
            assert keys == await (await start).map("shop").get_many(keys)

    lan = ClusterConfig.lan()
    run_cluster(
        scenario, size=1, partition_count=4, gossip=lan.gossip, leave_timeout=lan.leave_timeout
    )


@pytest.mark.sim
def test_a_running_member_that_stops_accepting_connections_is_named(
    firewall: Firewall, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        caller, address = cluster.member(1 - owner), cluster.member(owner).address
        firewall.open_only(cluster, 1 - owner)
        rpc = node_of(cluster, 1 - owner)._part.services.context.rpc
        await run_on(cluster, 1 - owner, lambda: rpc.disconnect(address))

        with pytest.raises(UnavailableError):
            await caller.map("shop").incr("n")
        await cluster.sleep(15)  # The caller's probes go on trying.

        assert 1 == caplog.text.count(f"rpc.unreachable member={address}")
        firewall.open = None

    run_cluster(scenario, size=2, partition_count=1)


@pytest.mark.sockets
async def test_a_node_that_advertises_the_address_of_a_member_does_not_join() -> None:
    config = ClusterConfig.local(join_timeout=0.5, leave_timeout=0.5, partition_count=4)

    async with (
        Node(config) as first,
        Node(config.with_changes(peers=(first.address,), join_timeout=30.0)) as second,
    ):
        copy = config.with_changes(peers=(first.address,), advertise=second.address)

        with pytest.raises(UnavailableError, match=f"{second.id} listens there"):
            await Node(copy).start()


@pytest.mark.sim
@pytest.mark.parametrize("deaf", [0, 1])
def test_members_hand_over_their_entries_to_one_that_receives_no_packet(
    deaf: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Member 0 is the coordinator. Only streams can tell it that the others are leaving."""
    receive, keys = SimTransport.receive_packet, dict.fromkeys(range(100), 1)

    async def scenario(cluster: TestCluster) -> None:
        stays = cluster.member(deaf)
        await stays.map("shop").set_many(keys)

        def filtered(transport: SimTransport, source: Address, payload: bytes) -> None:
            if transport._address != stays.address:
                receive(transport, source, payload)

        with patch.object(SimTransport, "receive_packet", filtered):
            await cluster.sleep(20.0)
            receipts = await asyncio.gather(*map(cluster.remove_member, (1 - deaf, 2)))

        assert [True, True] == [receipt["complete"] for receipt in receipts]
        assert keys == await stays.map("shop").get_many(keys)
        assert 1 == caplog.text.count(f"member.no_udp member={stays.id} by=m2")

    gossip = replace(ClusterConfig.lan().gossip, push_pull_interval=600.0)
    run_cluster(scenario, size=3, partition_count=16, gossip=gossip)
