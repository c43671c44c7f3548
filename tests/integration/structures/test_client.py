"""A client outside the cluster uses the same maps, calls owners directly, and survives member failures."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, patch

import msgspec
import pytest

import cache
from cache.cluster import (
    ClusterClient,
    ClusterConfig,
    LimitsConfig,
    NearCache,
    Node,
    PeersFunction,
    StoreConfig,
)
from cache.cluster.client import site
from cache.cluster.client.messages import FetchView
from cache.cluster.partitions.messages import TableId
from cache.cluster.transport import rpc
from cache.cluster.transport.handshake import new_hello
from cache.cluster.transport.messages import Hello
from cache.errors import (
    CacheError,
    ClosedError,
    ConfigError,
    IndeterminateError,
    JoinRefusedError,
    UnavailableError,
)
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from cache.testing.members import ClientHandle
from tests.integration.inside import forbid_tunnels, node_of, run_on

KEYS = [f"key{number}" for number in range(60)]


@cluster_test(size=3)
async def test_what_members_write_a_client_reads_and_the_other_way_round(
    cluster: TestCluster,
) -> None:
    """Every kind of operation, through every owner."""
    client = await cluster.client()
    theirs, mine = cluster.member(0).map("m"), client.map("m")
    await theirs.set_many({key: index for index, key in enumerate(KEYS)})

    assert {key: index for index, key in enumerate(KEYS)} == await mine.get_many(KEYS)
    assert 61 == await mine.incr(KEYS[59], 2)
    assert await mine.add("new", "n", ttl=60)
    assert not await mine.add("new", "m")
    assert 61 == await mine.size()
    assert 61 == await theirs.get(KEYS[59])
    assert "n" == await mine.pop("new")
    assert len(KEYS) == await mine.clear()
    assert 0 == await theirs.size()


@cluster_test("simulated", size=1, partition_count=8)
async def test_a_poll_sees_a_table_that_arrives_before_it_is_awaited(
    cluster: TestCluster,
) -> None:
    """The table may change as soon as the handler has returned."""
    node = node_of(cluster, 0)
    known = node.partition_table().id
    request = FetchView(TableId(known.version, known.coordinator), False, site.HOLD)
    handler: Any = node._rpc._handlers[FetchView]  # Any: it needs no peer
    [poll] = await run_on(cluster, 0, lambda: [handler(request, None)])
    await cluster.add_member()
    await cluster.wait_for_convergence()
    began_at = cluster.now()

    view = await run_on(cluster, 0, lambda: poll)

    assert view.table is not None
    assert cluster.now() - began_at < site.HOLD / 2


@cluster_test("simulated", "sockets", size=3)
async def test_calls_go_straight_to_owners(cluster: TestCluster) -> None:
    """Nobody passes anything on, and nothing had to be tried twice."""
    client = await cluster.client(seeds=[cluster.member(0).address])
    before = await served(cluster)

    for key in KEYS:
        await client.map("m").set(key, 1)

    assert 0 == client.stats().readings["router.retries"]
    assert before + len(KEYS) == await served(cluster)


async def served(cluster: TestCluster) -> float:
    """Return how many writes all owners carried out."""
    stats = [await member.inspect("stats") for member in cluster.members]
    return float(sum(readings["replication.writes"] for readings in stats))


@cluster_test(size=3)
async def test_no_member_knows_of_a_client(cluster: TestCluster) -> None:
    """It comes and goes without a word of gossip, and the table stays."""
    before = [await member.inspect("status") for member in cluster.members]
    for _ in range(5):
        client = await cluster.client()
        await client.map("m").set("k", "v")
        await client.close()

    after = [await member.inspect("status") for member in cluster.members]

    assert [(3, status["table_id"]) for status in before] == [
        (status["members"], status["table_id"]) for status in after
    ]


@cluster_test(size=3)
async def test_a_client_outlives_an_owner(cluster: TestCluster) -> None:
    """Acknowledged writes stay readable, and the remaining members accept new ones."""
    client = await cluster.client(operation_timeout=20.0)
    entries = client.map("m")
    await entries.set_many(dict.fromkeys(KEYS, "old"))

    await cluster.kill(1)

    for key in KEYS:
        assert "old" == await entries.get(key)
        await entries.set(key, "new")
    assert dict.fromkeys(KEYS, "new") == await cluster.member(0).map("m").get_many(KEYS)


@cluster_test("simulated", size=3)
async def test_a_client_asks_for_the_table_when_a_write_fails(cluster: TestCluster) -> None:
    """Nobody tells it of a death, and its next regular question is further off than its deadline."""
    client = await cluster.client(operation_timeout=1.0)
    entries = client.map("m")

    await cluster.kill(1)

    for key in KEYS:
        await entries.set(key, "v")


@cluster_test("simulated", "sockets", size=1)
async def test_one_live_seed_is_enough(cluster: TestCluster) -> None:
    """Dead seeds are skipped, even if there are more than a client queries at once."""
    dead = [f"127.0.0.1:{port}" for port in range(1, site.QUERIED_MAX + 1)]
    client = await cluster.client(seeds=[*dead, cluster.member(0).address])

    await client.map("m").set("k", "v")

    assert "v" == await cluster.member(0).map("m").get("k")


@cluster_test("simulated", "processes", size=2)
async def test_members_may_all_be_replaced(cluster: TestCluster) -> None:
    """Addresses are learnt from tables; those it began with are all gone in the end."""
    client = await cluster.client()
    await client.map("m").set("k", "v")
    for old, new in ((0, 3), (1, 4)):
        assert new == (await cluster.add_member()).index
        await cluster.wait_for_convergence(3)
        await cluster.remove_member(old)
        await cluster.wait_for_convergence(2)

        async def learnt() -> bool:
            version = (await cluster.member(new).inspect("status"))["table_version"]  # noqa: B023
            return bool(client.stats().table_version == version)

        await cluster.eventually(learnt, what="the client's table is the members'")

    assert "v" == await client.map("m").get("k")
    await client.map("m").set("k", "w")
    assert "w" == await cluster.member(4).map("m").get("k")


@pytest.mark.parametrize(("size", "seed"), [(1, 0), (2, 0), (2, 2)])
def test_an_idle_client_follows_a_quick_replacement_of_all_members(size: int, seed: int) -> None:
    """A poll of a member that has left moves on to another, before that one is replaced, too."""

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client()
        for _ in range(6):
            await cluster.add_member()
            await cluster.remove_member(cluster.members[0].index)
            await cluster.sleep(0.3)

        assert 1 == await client.map("m").incr("n")

    run_cluster(scenario, size=size, seed=seed, partition_count=4)


@cluster_test("simulated", "sockets", size=2)
async def test_a_cluster_that_began_anew_is_followed(cluster: TestCluster) -> None:
    """Its tables do not descend from the old ones; nobody is left who goes by those."""
    client = await cluster.client(operation_timeout=20.0)
    await client.map("m").set("k", "v")
    for index in (0, 1):
        await cluster.kill(index)
    await cluster.restart(0)
    await cluster.restart(1)
    await cluster.wait_for_convergence(2)

    assert await client.map("m").get("k") is None
    await client.map("m").set("k", "w")
    assert "w" == await cluster.member(0).map("m").get("k")


@cluster_test("simulated", size=1)
async def test_a_call_waits_for_a_starting_member_at_a_known_address(cluster: TestCluster) -> None:
    """A worker listens while it starts the member of its host, before it handles any request."""
    users, may_start = (await cluster.client()).map("users"), asyncio.Event()
    await users.set("ada", 1)
    await cluster.kill(0)

    async def open_slowly(_: object) -> None:
        while not may_start.is_set():
            await cluster.sleep(0.1)

    with patch("cache.cluster.node.Node._open_host_member", open_slowly):
        starting = asyncio.ensure_future(cluster.restart(0))
        counting = asyncio.ensure_future(users.incr("n"))
        await cluster.sleep(1.0)
        may_start.set()
        await starting

    assert 1 == await counting


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_client_finds_a_large_cluster_at_new_addresses(cluster: TestCluster) -> None:
    """The old table and the discovery each have more dead addresses than a client queries at once."""
    old = [member.address for member in cluster.members]
    find = AsyncMock(return_value=old)
    client = await cluster.client(seeds=[], discovery=PeersFunction(find))
    with patch.object(site, "QUERIED_MAX", 2):
        for index in range(3):
            await cluster.kill(index)
        find.return_value = [*old, (await cluster.add_member()).address]

        assert 1 == await client.map("m").incr("n")


@cluster_test("simulated", "sockets", size=1, partition_count=8)
async def test_another_partition_count_rejects_an_old_client(cluster: TestCluster) -> None:
    """The client would write to the wrong partitions."""
    client = await cluster.client(operation_timeout=1.0)
    await cluster.kill(0)
    member = await cluster.restart(0, partition_count=32)

    with pytest.raises(UnavailableError):
        await client.map("m").get("k")
    with pytest.raises(UnavailableError, match=r"partition count differs.*create a new client"):
        await client.map("m").set("k", 1)

    assert 0 == await member.map("m").size()
    assert await (await cluster.client()).map("m").add("k", 1)


@cluster_test("simulated", size=1, partition_count=8)
async def test_a_client_adopts_the_settings_of_a_restarted_cluster(cluster: TestCluster) -> None:
    """An old handle must know of a new store, or its rows would get no tags."""
    store, client = RecordingStore(), await cluster.client()
    store.rows["k"] = 7

    async def open_map(own: Any) -> Any:  # Any: a client and its map, here and below
        return own.map("m")

    async def two() -> int:
        return 2

    async def check(own: Any) -> None:
        assert 7 == await handle.get_or_set("k", two, tags=["t"])
        assert 1 == await handle.invalidate_tags("t")
        assert 5 == own.config.replica_count

    handle = await client.run(open_map)
    await cluster.kill(0)
    await cluster.restart(0, replica_count=5, stores={"m": StoreConfig(store=store, write=None)})
    await cluster.sleep(10)

    await client.run(check)


@cluster_test("simulated", "sockets", size=1, secret="the right secret")
async def test_a_stranger_is_refused(cluster: TestCluster) -> None:
    """A client needs the right secret and cluster name, like a member."""
    with pytest.raises(JoinRefusedError, match="secret differs"):
        await cluster.client(secret="another secret")
    with pytest.raises(JoinRefusedError, match="cluster name differs"):
        await cluster.client(cluster_name="other")


@cluster_test("simulated", "sockets", size=0)
async def test_a_client_of_nobody_says_so(cluster: TestCluster) -> None:
    """It has tried for as long as it may."""
    with pytest.raises(UnavailableError, match=r"no member responded within 0\.5 s"):
        await cluster.client(seeds=["127.0.0.1:1"], join_timeout=0.5)


@cluster_test("simulated", "sockets", size=3, limits=LimitsConfig(connections_max=1))
async def test_clients_do_not_lock_a_member_out(cluster: TestCluster) -> None:
    """A member that restarts finds its cluster, however many clients want the places of the last life."""
    entries = (await cluster.client()).map("m")
    await entries.set_many(dict.fromkeys(KEYS, "first"))  # One connection to each member.
    with pytest.raises(UnavailableError, match=r"limits\.connections_max"):
        await cluster.client(join_timeout=0.5)

    await cluster.kill(0)
    restarted = await cluster.restart(0)

    assert 3 == len(await restarted.members())
    for key in KEYS:
        assert not await restarted.map("m").add(key, "second")


@cluster_test("simulated", "sockets", size=3)
async def test_increments_through_clients_and_members_are_all_counted(cluster: TestCluster) -> None:
    """Atomic on the owner, no matter through whom."""
    clients = [await cluster.client() for _ in range(2)]
    callers = [*(client.map("m") for client in clients), cluster.member(0).map("m")]

    await asyncio.gather(*(caller.incr("n") for caller in callers for _ in range(100)))

    assert 300 == await cluster.member(1).map("m").get("n")


@cluster_test("simulated", size=3)
async def test_an_increment_counts_once_though_its_answer_is_lost(cluster: TestCluster) -> None:
    """The client repeats it with the same operation id, at the next owner if need be."""
    client = await cluster.client(operation_timeout=30.0)
    entries = client.map("m")
    await entries.set("n", 0)
    owner = await cluster.owner_of(await partition_of(client, "n"))
    forbid_tunnels(cluster)
    cluster.cut(owner, client.index)

    counting = asyncio.gather(entries.incr("n"))
    await cluster.eventually(lambda: is_value(cluster, owner, "n", 1), what="the increment")
    cluster.heal()
    await counting

    assert 1 == await cluster.member(owner).map("m").get("n")


async def partition_of(client: ClientHandle, key: str) -> int:
    async def look(inner: ClusterClient) -> int:
        return inner.map("m").partition_of(key)

    return await client.run(look)


async def is_value(cluster: TestCluster, index: int, key: str, value: object) -> bool:
    return bool(await cluster.member(index).map("m").get(key) == value)


@pytest.mark.slow
@cluster_test("simulated", "sockets", size=3)
async def test_of_clients_and_members_one_loads(cluster: TestCluster) -> None:
    """Single flight in the cluster."""
    clients = [await cluster.client() for _ in range(3)]
    loads = []

    async def load(client: ClusterClient) -> object:
        async def factory() -> str:
            loads.append(1)
            await asyncio.sleep(0)
            return "made"

        return await client.map("m").get_or_set("k", factory)

    found = await asyncio.gather(*(client.run(load) for client in clients for _ in range(3)))

    assert ["made"] * 9 == found
    assert [1] == loads


@cluster_test("simulated", size=3)
async def test_a_paused_owner_does_not_stop_reads(cluster: TestCluster) -> None:
    """A backup answers, once another member has made sure that its table is the current one."""
    client = await cluster.client()
    entries = client.map("m")
    for key in KEYS:
        await entries.set(key, "v")
    owners = {key: await cluster.owner_of(await partition_of(client, key)) for key in KEYS}
    key = next(key for key, owner in owners.items() if owner == 1)  # Member 0 coordinates.

    await cluster.pause(1)

    assert "v" == await entries.get(key)
    assert 1 <= client.stats().readings["router.backup_reads"]
    await cluster.resume(1)


@cluster_test("sockets", size=2)
async def test_a_client_reads_near_with_the_same_bound(cluster: TestCluster) -> None:
    """A write through a member is seen within the bound; the client's own at once."""
    client = await cluster.client()
    near = NearCache(staleness_bound=60.0)

    async def use(inner: ClusterClient) -> None:
        entries = inner.map("m", near_cache=near)
        await entries.set("k", "old")
        assert ["old"] * 3 == [await entries.get("k") for _ in range(3)]
        assert 2 == entries.stats().near_hits
        await entries.set("k", "own")
        assert "own" == await entries.get("k")
        await cluster.member(0).map("m").set("k", "new")

        async def seen() -> bool:
            return await entries.get("k") == "new"

        await cluster.eventually(seen, within=10.0, what="the owner's journal tells of the change")

    await client.run(use)


@cluster_test("simulated", size=2)
async def test_near_copies_of_several_clients_are_followed_each_by_itself(
    cluster: TestCluster,
) -> None:
    """An owner keeps one poll of each reader: one client's does not end another's."""
    clients = [await cluster.client() for _ in range(3)]
    near = NearCache(staleness_bound=3.0)

    async def read(inner: ClusterClient) -> object:
        return await inner.map("m", near_cache=near).get("k")

    await cluster.member(0).map("m").set("k", "v")
    assert ["v"] * 3 == [await client.run(read) for client in clients]
    before = sum(client.stats().readings["rpc.calls"] for client in clients)

    await cluster.sleep(30.0)

    calls = sum(client.stats().readings["rpc.calls"] for client in clients) - before
    assert calls <= 3 * 55  # One a second each, and the questions for the table.
    assert ["v"] * 3 == [await client.run(read) for client in clients]


@cluster_test("simulated", size=3)
async def test_a_client_that_is_cut_off_for_long_comes_back(cluster: TestCluster) -> None:
    """Members were replaced meanwhile; a seed is still there."""
    client = await cluster.client(operation_timeout=2.0)
    entries = client.map("m")
    await entries.set("k", "v")
    for index in range(3):
        cluster.cut(client.index, index)
    with pytest.raises((UnavailableError, IndeterminateError)):
        await entries.set("k", "lost?")
    await cluster.kill(2)
    await cluster.add_member()
    await cluster.wait_for_convergence(3)
    cluster.heal()

    await cluster.eventually(lambda: works(client), what="the client works again")


async def works(client: ClientHandle) -> bool:
    try:
        await client.map("m").set("k", "again")
    except (UnavailableError, IndeterminateError):
        return False
    return bool(await client.map("m").get("k") == "again")


@pytest.mark.slow
@cluster_test("simulated", size=5, member_quorum=3)
async def test_a_split_of_the_members_is_survived(cluster: TestCluster) -> None:
    """The client reaches both sides; the one with the quorum serves it, and it follows the merge."""
    client = await cluster.client(operation_timeout=60.0)
    entries = client.map("m")
    await entries.set_many(dict.fromkeys(KEYS, "before"))
    cluster.partition([0, 1], [2, 3, 4])

    await cluster.eventually(lambda: writes_all(client), what="every key can be written")
    cluster.heal()
    await cluster.wait_for_convergence(5)

    assert dict.fromkeys(KEYS, "during") == await entries.get_many(KEYS)


@pytest.mark.slow
@cluster_test("simulated", size=3, partition_count=8)
async def test_a_client_stays_with_its_side_of_a_split(cluster: TestCluster) -> None:
    """A long poll from before the split returns the other side's table after the client chose a side."""
    clients = [await cluster.client() for _ in range(6)]
    alone = cluster.member(0).id
    cluster.partition([0], [1, 2])

    async def side_of(client: ClusterClient) -> bool | None:
        members = client._site.table.addresses
        return alone in members if len(members) < 3 else None

    sides: list[set[bool | None]] = [set() for _ in clients]
    for _ in range(100):
        await cluster.sleep(0.06)
        for client, seen in zip(clients, sides, strict=True):
            seen.add(await client.run(side_of))

    assert [1] * 6 == [len(seen - {None}) for seen in sides]
    cluster.heal()


@cluster_test("simulated", size=3, member_quorum=2, partition_count=4)
async def test_a_client_leaves_a_side_without_the_member_quorum(cluster: TestCluster) -> None:
    """That side still responds, but it rejects every call until the split heals."""
    cluster.isolate(0)
    await cluster.sleep(8)
    client = await cluster.client(seeds=[cluster.member(0).address], operation_timeout=1.0)

    await cluster.eventually(lambda: writes_all(client), within=5, what="every key can be written")


@cluster_test("simulated", size=2, partition_count=4)
async def test_a_new_client_prefers_the_cluster_to_a_lone_first_seed(cluster: TestCluster) -> None:
    """A member without peers is empty and alone until the others find it."""
    await cluster.member(0).map("m").set("k", "v")
    alone = await cluster.add_member(peers=())

    client = await cluster.client(seeds=[alone.address, cluster.member(0).address])

    assert "v" == await client.map("m").get("k")


async def writes_all(client: ClientHandle) -> bool:
    try:
        await client.map("m").set_many(dict.fromkeys(KEYS, "during"))
    except CacheError:
        return False
    return True


@pytest.mark.sockets
async def test_another_version_of_the_protocol_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """At once, and both sides know why."""

    def newer(**fields: Any) -> Hello:  # Any: as of `new_hello`
        hello = new_hello(**fields)
        version = hello.protocol_version + (not hello.member)
        return msgspec.structs.replace(hello, protocol_version=version)

    monkeypatch.setattr(rpc, "new_hello", newer)
    async with Node(ClusterConfig.local()) as node:
        with pytest.raises(JoinRefusedError, match="protocol version differs"):
            await ClusterClient([node.address]).start()


@pytest.mark.sockets
async def test_by_url_and_from_threads() -> None:
    """`client://` opens with the first call; `SyncCache` has it as it has a member."""
    async with Node(ClusterConfig.local()) as node:
        url = f"client://127.0.0.1:1,{node.address}/users"
        async with cache.open(url) as users:
            await users.set("k", "v")

            def blocking() -> object:
                shared: cache.SyncCache[Any] = cache.SyncCache.open(url)  # Any: test values
                with shared:
                    shared.set("from a thread", 1)
                    return shared.get("k")

            assert "v" == await asyncio.to_thread(blocking)
            assert 1 == await users.get("from a thread")
            assert 0 == users.stats().entries
        assert 1 == len(node.members())


@pytest.mark.sockets
async def test_a_near_cache_that_cannot_be_had_is_an_error_of_the_first_call() -> None:
    """The call fails instead of hanging."""
    config = ClusterConfig.local(read_quorum=2)
    async with Node(config) as node:
        opened = cache.open(f"client://{node.address}/users", near_cache=NearCache())
        with pytest.raises(ConfigError, match="read_quorum=1"):
            await opened.get("k")
        member = cache.open(config, map="users", near_cache=NearCache())
        with pytest.raises(ConfigError, match="read_quorum=1"):
            await member.get("k")
        await member.close()
        await opened.close()


@pytest.mark.sockets
async def test_a_closed_client_says_so() -> None:
    """And one that was not started."""
    async with Node(ClusterConfig.local()) as node:
        client = ClusterClient([node.address])
        with pytest.raises(ClosedError, match="start it"):
            client.map("m")
        await client.start()
        entries = client.map("m")
        await client.close()
        await client.close()
        with pytest.raises(ClosedError):
            await entries.get("k")
        with pytest.raises(ClosedError):
            client.stats()
        with pytest.raises(ClosedError):
            await client.start()


@pytest.mark.parametrize(
    ("seeds", "settings", "complaint"),
    [
        ((), {}, "needs seeds"),
        ("127.0.0.1:1", {}, "must be a list"),
        (("nowhere",), {}, "peers='nowhere'"),
        (("a:1",), {"bind": "127.0.0.1:0"}, "bind: not a client setting"),
        (("a:1",), {"operation_timeout": 0}, "operation_timeout=0"),
        (("a:1",), {"secret": "short"}, "secret='…'"),
    ],
)
def test_a_bad_setting_is_named(seeds: Any, settings: dict[str, Any], complaint: str) -> None:
    """At construction; Any: what is wrong."""
    with pytest.raises(ConfigError, match=complaint):
        ClusterClient(seeds, **settings)
