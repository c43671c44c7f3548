"""Approval of joining members (`admit="ask"`), as docs/security.md promises it."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
from click.testing import CliRunner

import cache
from cache.cli.commands import cli
from cache.cluster import (
    ClusterConfig,
    ConsistentConfig,
    JoinDecided,
    JoinRequested,
    Node,
    Siblings,
)
from cache.cluster.hosting import approvals
from cache.cluster.hosting.admission import AdmissionGate
from cache.cluster.membership import join_requests as requests
from cache.cluster.membership.join_requests import AdmissionList, JoinRequest
from cache.consistent.state.commands import VALUE_BYTES_MAX
from cache.errors import CacheError, ConfigError, JoinRefusedError, NoQuorumError
from cache.testing import TestCluster, cluster_test, run_cluster
from cache.testing.members import MemberHandle
from tests.support.inside import node_of
from tests.support.listening import listen
from tests.support.ports import free_port
from tests.unit.durable.worlds import wait

ASK: dict[str, Any] = {"admit": "ask", "partition_count": 16}
DISKS: dict[str, Any] = {**ASK, "data_dir": "disk"}

Start = asyncio.Future[MemberHandle]


async def pending(cluster: TestCluster) -> list[str] | None:
    """Return the names that the first member lists, or None while the group is unavailable."""
    try:
        return [one.name for one in await cluster.members[0].run(Node.pending)]
    except CacheError:
        return None


async def until_pending(cluster: TestCluster, *names: str) -> None:
    """Wait until exactly these names are pending."""

    async def are_listed() -> bool:
        found = await pending(cluster)
        return found is not None and sorted(found) == sorted(names)

    await cluster.eventually(are_listed, what=f"requests of {names}")


async def founded(cluster: TestCluster) -> None:
    """Wait until the group exists, and every member has read its founders."""
    await until_pending(cluster)
    await cluster.sleep(3)


async def knock(cluster: TestCluster, name: str = "new", **settings: Any) -> Start:
    """Start a node, and return its unfinished start once its request is the only pending one."""
    start = asyncio.ensure_future(cluster.add_member(name=name, **settings))
    await until_pending(cluster, name)
    return start


async def approve(cluster: TestCluster, name: str = "new", *, on: int = 0) -> bool:
    """Approve on one member."""
    return await cluster.member(on).run(lambda node: node.approve(name))


def names(cluster: TestCluster, index: int) -> list[str]:
    """Return the names that one member knows, dead or alive."""
    return sorted(node_of(cluster, index)._part.services.membership.names())


async def with_newcomer(cluster: TestCluster) -> None:
    """Found the group, and admit a fourth member."""
    await founded(cluster)
    start = await knock(cluster)
    await approve(cluster)
    await start
    await cluster.wait_for_convergence()


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_a_newcomer_waits_outside_until_it_is_approved(cluster: TestCluster) -> None:
    """It asks a follower only. Every member reports the request and its outcome once."""
    await founded(cluster)
    listeners = [await listen(cluster, index, Node.events) for index in range(3)]
    follower = (await cluster.wait_for_leader() + 1) % 3
    start = await knock(cluster, peers=(cluster.member(follower).address,), host="rack-4")
    await cluster.sleep(30)

    assert not start.done()
    assert [["m0", "m1", "m2"]] * 3 == [names(cluster, index) for index in range(3)]
    assert ["rack-4"] == [one.host for one in await cluster.member(2).run(Node.pending)]
    assert not await approve(cluster, "unknown")
    assert await approve(cluster, on=follower)
    assert await approve(cluster), "a repeated decision has the same result"
    await start
    await cluster.wait_for_convergence(4)
    assert [] == await pending(cluster)
    for listener in listeners:
        seen = [one for one in listener.items if isinstance(one, JoinRequested | JoinDecided)]
        expected = [(JoinRequested, "pending"), (JoinDecided, "approved")]
        assert expected == [(type(one), one.request.state) for one in seen]


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_a_rejected_name_may_ask_again_after_a_minute(cluster: TestCluster) -> None:
    await founded(cluster)
    listener = await listen(cluster, 2, Node.events)
    start = await knock(cluster)

    assert await cluster.member(1).run(lambda node: node.reject("new"))
    with pytest.raises(JoinRefusedError, match="was rejected"):
        await start
    with pytest.raises(JoinRefusedError, match="was rejected"):
        await cluster.add_member(name="new")
    assert not await approve(cluster)
    assert ["pending", "rejected"] == [one.request.state for one in listener.items]
    await cluster.sleep(60)
    start = await knock(cluster)
    await approve(cluster)
    await start


@pytest.mark.slow
@cluster_test("simulated", admit_timeout=20.0, **ASK)
async def test_a_request_expires_and_a_restart_may_ask_at_once(cluster: TestCluster) -> None:
    await founded(cluster)
    listener = await listen(cluster, 2, Node.events)
    start, began = await knock(cluster), cluster.now()

    with pytest.raises(JoinRefusedError, match="has expired"):
        await start

    assert 19 < cluster.now() - began < 22
    assert not await approve(cluster)
    assert ["pending", "expired"] == [one.request.state for one in listener.items]
    start = await knock(cluster)
    await approve(cluster)
    await start


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_an_approval_outlives_the_leader_that_was_the_only_peer(cluster: TestCluster) -> None:
    await founded(cluster)
    leader = await cluster.wait_for_leader()
    start = await knock(cluster, peers=(cluster.member(leader).address,))

    await approve(cluster, on=leader)
    await cluster.kill(leader)

    assert not start.done()
    await start
    await cluster.wait_for_convergence(3)


@pytest.mark.slow
@cluster_test("simulated", **DISKS)
async def test_a_request_outlives_its_leader_and_a_restart_of_all(cluster: TestCluster) -> None:
    """The time of the request shows that it is the same one. Its node keeps waiting meanwhile."""
    await founded(cluster)
    start = await knock(cluster)
    before = await cluster.member(0).run(Node.pending)

    await cluster.kill(await cluster.wait_for_leader())
    await until_pending(cluster, "new")
    for member in cluster.members:
        await cluster.kill(member.index, power_loss=True)
    await cluster.sleep(20)
    for index in range(3):
        await cluster.restart(index)
    await until_pending(cluster, "new")

    assert not start.done()
    assert before == await cluster.member(0).run(Node.pending)
    await approve(cluster)
    await start
    await cluster.wait_for_convergence(4)


@pytest.mark.slow
@cluster_test("simulated", **DISKS)
async def test_members_with_disks_return_without_the_group(cluster: TestCluster) -> None:
    """The founder was down during the approval, so only the ticket speaks for the newcomer."""
    await founded(cluster)
    await cluster.kill(0)
    start = await knock(cluster, data=False)  # A voter would also remember the group.
    await approve(cluster, on=1)
    await start
    for member in cluster.members:
        await cluster.kill(member.index, power_loss=True)

    await cluster.restart(0)
    await cluster.restart(3)

    async def have_met() -> bool:
        return [len(await member.members()) for member in cluster.members] == [2, 2]

    await cluster.eventually(have_met)
    assert await pending(cluster) is None


@pytest.mark.slow
@cluster_test("simulated", **DISKS)
async def test_a_restarted_member_admits_a_known_name_without_the_group(
    cluster: TestCluster,
) -> None:
    """The newcomer has lost its disk, so only the names on the founder's disk speak for it."""
    await with_newcomer(cluster)
    await cluster.sleep(3)
    for member in cluster.members:
        await cluster.kill(member.index, power_loss=True)

    await cluster.restart(0)
    await cluster.restart(3, keep_disk=False)

    async def have_met() -> bool:
        return [len(await member.members()) for member in cluster.members] == [2, 2]

    await cluster.eventually(have_met)
    assert await pending(cluster) is None


@cluster_test("simulated", size=0, **DISKS)
async def test_a_member_that_still_reads_its_disk_refuses_nobody(cluster: TestCluster) -> None:
    """Its port is open before it knows its ticket. Members meet that when they restart together."""
    reading, load = list[AdmissionGate](), AdmissionGate.open

    async def load_slowly(gate: AdmissionGate) -> None:
        reading.append(gate)
        await wait(2)
        await load(gate)

    with mock.patch.object(AdmissionGate, "open", load_slowly):
        slow = asyncio.ensure_future(cluster.add_member())
        await cluster.sleep(0.5)

    await cluster.add_member(peers=(reading[0]._membership.local().address,))

    await slow
    await cluster.wait_for_convergence(2)


@pytest.mark.slow
@cluster_test("simulated", size=0, **DISKS)
async def test_members_that_start_together_form_one_cluster(cluster: TestCluster) -> None:
    """They do so as founders, and again as a closed cluster beside a stranger that starts with them."""
    for _ in range(4):
        await cluster.add_member(peers=(), admit="all")
    peers = tuple(member.address for member in cluster.members)
    for index in range(4):
        await cluster.kill(index)
    settings: dict[str, Any] = {"admit": "ask", "peers": peers}

    await asyncio.gather(*(cluster.restart(index, **settings) for index in range(3)))
    await founded(cluster)
    await cluster.wait_for_convergence(3)
    for index in range(3):
        await cluster.kill(index)
    stranger = asyncio.ensure_future(cluster.restart(3, **settings))
    await asyncio.gather(*(cluster.restart(index, **settings) for index in range(3)))
    await until_pending(cluster, "m3")

    assert not stranger.done()
    await approve(cluster, "m3")
    await stranger
    await cluster.wait_for_convergence(4)


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_members_in_memory_return_by_name_to_a_lost_group(cluster: TestCluster) -> None:
    """Strangers stay outside meanwhile, and the names outlive the group."""
    await with_newcomer(cluster)
    for index in (1, 2, 3):
        await cluster.kill(index)
    await cluster.sleep(5)
    node_of(cluster, 0)._part.services.membership.discard_dead()
    stranger = asyncio.ensure_future(cluster.add_member(name="stranger"))

    await cluster.restart(1)
    await cluster.restart(2)
    await cluster.sleep(5)
    assert await pending(cluster) is None
    uuid = (await cluster.member(0).raft()).uuid
    await cluster.member(0).run(
        lambda node: node.consistent.give_up("main", uuid, assume_dead=True)
    )
    await until_pending(cluster, "stranger")
    await cluster.restart(3)

    await cluster.wait_for_convergence(4)
    await approve(cluster, "stranger")
    await stranger


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_a_split_heals_without_approval(cluster: TestCluster) -> None:
    """The sides have forgotten each other. The minority admits no stranger."""
    await with_newcomer(cluster)
    cluster.partition([3], [0, 1, 2])
    await cluster.sleep(30)
    for index in range(4):
        node_of(cluster, index)._part.services.membership.discard_dead()
    start = await knock(
        cluster, "stranger", peers=(cluster.member(3).address, cluster.member(0).address)
    )

    assert ["new"] == names(cluster, 3)
    cluster.heal()
    await cluster.wait_for_convergence(4)
    await approve(cluster, "stranger")
    await start


@pytest.mark.slow
@pytest.mark.parametrize("secret", [None, "a shared secret"])
def test_nodes_that_began_alone_stop_serving_when_they_are_found(secret: str | None) -> None:
    """The cluster dials them. The approved one must not bring its companion along."""

    async def scenario(cluster: TestCluster) -> None:
        await founded(cluster)
        first = await cluster.add_member(name="x", peers=())
        second = await cluster.add_member(name="y", peers=(first.address,))
        await first.map("m").set("k", 1)
        node_of(cluster, 0)._part.services.membership._swim.peers = [first.address, second.address]
        await until_pending(cluster, "x", "y")

        await approve(cluster, "x")
        await cluster.sleep(20)

        assert [["m0", "m1", "m2"]] * 3 == [names(cluster, index) for index in range(3)]
        for one in (first, second):
            with pytest.raises(NoQuorumError, match="waits for approval"):
                await one.map("m").get("k")
        await approve(cluster, "y")
        await cluster.wait_for_convergence(5)
        await second.map("m").set("k", 2)

    run_cluster(scenario, world="simulated", size=3, secret=secret, **ASK)


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_a_node_that_began_alone_is_not_ready_while_it_waits(cluster: TestCluster) -> None:
    """The probe, `cache ready` and the dashboard all say that it rejects every call."""
    await founded(cluster)
    alone = await cluster.add_member(name="x", peers=())
    node = node_of(cluster, alone.index)
    node_of(cluster, 0)._part.services.membership._swim.peers = [alone.address]
    await until_pending(cluster, "x")
    await cluster.sleep(2)

    overview = await alone.run(lambda node: node.observer().overview())

    assert "waits for approval" in str(node.inspect("status")["unready"])
    assert "waits for approval" in node.inspect("status")["refusal"]
    assert ["act"] == [one["level"] for one in overview["problems"]][:1]
    await approve(cluster, "x")
    await cluster.wait_for_convergence(4)
    assert (None, None) == (node.inspect("status")["unready"], node.inspect("status")["refusal"])


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_a_node_that_joins_an_approved_one_while_that_asks_stays_outside(
    cluster: TestCluster,
) -> None:
    """The request names no companion, because there was none when it was sent."""
    await founded(cluster)
    start = await knock(cluster, "x")
    await approve(cluster, "x")
    await cluster.remove_member((await start).index)
    alone = await cluster.add_member(name="x", peers=())
    founder = cluster.member(0).address
    cluster.link(0, alone.index, latency=0.3)

    asking = asyncio.ensure_future(
        alone.run(lambda node: node._part.services.membership._exchange(founder))
    )
    await cluster.add_member(name="y", peers=(alone.address,))
    await asking

    await until_pending(cluster, "y")
    assert "y" not in names(cluster, 0)


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_the_gossip_of_a_stranger_adds_no_member(cluster: TestCluster) -> None:
    """Without a secret, a member otherwise believes the packets of unknown senders."""
    await founded(cluster)
    stranger = await cluster.add_member(name="x", peers=(), admit="all")
    record = node_of(cluster, 0)._part.services.membership.local().to_record()

    async def gossip(node: Node) -> None:
        membership = node._part.services.membership
        membership._swim.view.merge([record], 0.0)
        membership.announce_leaving()

    await stranger.run(gossip)
    await cluster.sleep(20)

    assert node_of(cluster, 0)._part._metrics.counter("packets.unknown_sender").value > 0
    assert ["m0", "m1", "m2"] == names(cluster, 0)


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_a_waiting_node_refers_newcomers_to_the_cluster(cluster: TestCluster) -> None:
    await founded(cluster)
    first = await knock(cluster)
    address = (await cluster.member(0).run(Node.pending))[0].address

    second = asyncio.ensure_future(cluster.add_member(name="next", peers=(address,)))
    await until_pending(cluster, "new", "next")

    assert not second.done()
    await approve(cluster, "next")
    await second
    await cluster.wait_for_convergence(4)
    await approve(cluster)
    await first


@pytest.mark.slow
@cluster_test("simulated", size=1, partition_count=16)
async def test_members_that_differ_in_admit_refuse_each_other(cluster: TestCluster) -> None:
    asking = await cluster.add_member(admit="ask", peers=())

    with pytest.raises(JoinRefusedError, match="admit differs"):
        await cluster.add_member(admit="ask", peers=(cluster.member(0).address,))
    with pytest.raises(JoinRefusedError, match="admit differs"):
        await cluster.add_member(peers=(asking.address,))
    with pytest.raises(ConfigError, match='admit="ask"'):
        await cluster.member(0).run(Node.pending)


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_a_cluster_that_was_founded_separately_stays_apart(cluster: TestCluster) -> None:
    await founded(cluster)
    alone = ConsistentConfig.local(expected_size=1)
    await cluster.add_member(name="x", peers=(), consistent=alone, data_dir="disk")
    await cluster.sleep(3)
    await cluster.kill(3)

    with pytest.raises(JoinRefusedError, match="founded separately"):
        await cluster.restart(3)


@pytest.mark.slow
def test_a_flood_of_requests_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that found no room is recorded later. Members return regardless."""
    for module in (requests, approvals):
        monkeypatch.setattr(module, "REQUESTS_MAX", 2)

    async def scenario(cluster: TestCluster) -> None:
        await founded(cluster)
        starts = [asyncio.ensure_future(cluster.add_member()) for _ in range(4)]
        await cluster.sleep(5)
        await cluster.kill(2)
        await cluster.restart(2)
        await cluster.sleep(5)

        listed = await pending(cluster) or []
        assert 2 == len(listed)
        for name in listed:
            await approve(cluster, name)
        await cluster.sleep(60)
        others = {"m3", "m4", "m5", "m6"} - set(listed)
        await until_pending(cluster, *others)
        for name in sorted(others):
            await approve(cluster, name)
        await asyncio.gather(*starts)

    run_cluster(scenario, world="simulated", size=3, **ASK)


def test_the_fullest_roster_fits_into_a_register() -> None:
    def request(number: int) -> JoinRequest:
        wide = "\N{GRINNING FACE}" * 256
        name = f"{number:r>128}"
        return JoinRequest(
            name=name, id=wide[:127] + name, address=wide, host=name, asked=0, expires=9
        )

    full = AdmissionList().updated(
        1.0, names=[f"{number:n>128}" for number in range(2000)], arrivals=map(request, range(99))
    )

    assert (1024, 64) == (len(full.names), len(full.requests))
    assert len(msgspec.msgpack.encode(full)) < VALUE_BYTES_MAX - 1024


@pytest.mark.slow
@cluster_test("simulated", **ASK)
async def test_a_client_needs_no_approval(cluster: TestCluster) -> None:
    await founded(cluster)

    await (await cluster.client()).map("m").set("k", 1)

    assert 1 == await cluster.member(0).map("m").get("k")


def test_admit_is_a_url_option_and_not_for_siblings(tmp_path: Path) -> None:
    opened: Any = cache.open("cluster://127.0.0.1:7400/m?admit=ask&admit_timeout=2m")

    assert ("ask", 120) == (opened.config.admit, opened.config.admit_timeout)
    with pytest.raises(ConfigError, match="admit='yes'"):
        ClusterConfig.local(admit="yes")
    with pytest.raises(ConfigError, match="client://"):
        Node(ClusterConfig(admit="ask", discovery=Siblings("app", directory=str(tmp_path))))


@contextmanager
def node_process(*options: str) -> Iterator[subprocess.Popen[str]]:
    """Run `cache node --admit ask` as a process."""
    common = ["--admit", "ask", "--expected-size", "1", "--preset", "local", "--stop-at-eof"]
    command = [sys.executable, "-m", "cache", "node", *common, *options]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.processes
def test_an_operator_lists_approves_and_rejects_from_the_command_line() -> None:
    at = f"127.0.0.1:{free_port()}"

    def command(*arguments: str) -> tuple[int, str]:
        result = CliRunner().invoke(cli, [*arguments, "--at", at])
        return result.exit_code, result.stdout

    with ExitStack() as stack:
        founder = stack.enter_context(node_process("--bind", at))
        assert founder.stdout
        assert founder.stdout.readline().startswith("ready")
        assert (0, "[]\n") == command("pending", "--json")
        good, bad = (
            stack.enter_context(node_process("--bind", "127.0.0.1:0", "--peer", at, "--name", name))
            for name in ("good", "bad")
        )
        assert founder.stderr
        assert good.stdout
        assert bad.stderr
        recorded = (line for line in founder.stderr if "admission.pending" in line)
        assert next(recorded)
        assert next(recorded)

        listed = json.loads(command("pending", "--json")[1])
        assert ["bad", "good"] == sorted(one["name"] for one in listed)
        assert {"name", "address", "host", "asked"} <= set(listed[0])
        assert f"{listed[0]['name']}  {listed[0]['address']}  -\n" in command("pending")[1]
        assert (1, "") == command("approve", "nobody")
        assert (0, "approved good\n") == command("approve", "good")
        assert (0, "rejected bad\n") == command("reject", "bad")
        assert good.stdout.readline().startswith("ready name=good")
        assert "the request of bad to join was rejected" in bad.stderr.read()
        assert 3 == bad.wait()
