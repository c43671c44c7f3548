"""Transactions and scripts of the Redis port are atomic and take effect once, also when members crash."""

from __future__ import annotations

import asyncio
from typing import Any, Literal
from unittest.mock import patch

import hiredis
import pytest

from cache.backends.redis.info import parse_info
from cache.cluster import LimitsConfig, NearCache, StoreConfig
from cache.errors import CacheError
from cache.features.redis.operations import RunCommands
from cache.features.redis.replies import ErrorReply, ReplyError, encode
from cache.ports.redis.client import RedisClient
from cache.ports.redis.commands.transactions import KEYS_MAX
from cache.ports.redis.dispatch import Doubt, execute, failure
from cache.ports.redis.server import RespServer
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from tests.support.inside import forbid_tunnels, node_of, run_on

OK = b"OK"
HIT = "EVAL return(redis.call('incr',KEYS[1])) 1 hits"
TRANSFER = "MULTI; DECR a; INCR b; EXEC"


class Session:
    """A Redis client of one member, without a socket."""

    def __init__(self, cluster: TestCluster, index: int) -> None:
        self._cluster, self._index = cluster, index
        self._client: RedisClient | None = None

    async def ask(self, lines: str) -> Any:  # Any: a reply
        """Send commands that semicolons separate; return the last reply."""
        return await run_on(self._cluster, self._index, lambda: self._ask(lines))

    async def _ask(self, lines: str) -> object:
        if self._client is None:
            node = node_of(self._cluster, self._index)
            shared = node._part.services.ports.resp_state()
            RespServer(shared)  # It registers the processors.
            self._client = RedisClient(shared, 1, "test", lambda data: None)
        for line in lines.split(";"):
            try:
                reply = execute(self._client, line.encode().split())
                reply = await reply if asyncio.iscoroutine(reply) else reply
            except (ReplyError, CacheError) as error:
                reply = failure(error)
        if isinstance(reply, Doubt):
            return reply
        reader = hiredis.Reader(replyError=ErrorReply)
        reader.feed(encode(reply, 2))
        return reader.gets()


async def roles(cluster: TestCluster) -> tuple[int, int, int]:
    """Return the owner and the backup of database 0, and the third member."""
    await cluster.member(0).map("resp:0").set("t", 0)
    owner = await cluster.owner_of(node_of(cluster, 0).map("resp:0").partition_of("t"))
    (backup,) = set(await cluster.copies("resp:0", "t")) - {owner}
    return owner, backup, 3 - owner - backup


@pytest.mark.sim
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 12))]
)
def test_transactions_are_atomic_and_take_effect_once_through_a_crash(seed: int) -> None:
    """Transfers, scripts, WATCH and plain increments compete while the owner or the backup dies."""
    rounds = 12

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, third = await roles(cluster)
        victim, survivor = (backup, owner) if seed % 4 == 3 else (owner, backup)
        await Session(cluster, third).ask("MSET a 0 b 0 hits 0")

        async def repeat(index: int, lines: str, *, kills: bool = False) -> list[Any]:
            session, replies = Session(cluster, index), []
            for number in range(rounds):
                if kills and number == 1 + seed % 10:
                    await cluster.kill(victim)
                replies.append(await session.ask(lines))
            return replies

        async def increment_watching() -> list[int]:
            session, stored = Session(cluster, third), list[int]()
            while len(stored) < rounds:
                value = int(await session.ask("WATCH hits; GET hits")) + 1
                reply = await session.ask(f"MULTI; SET c 1; SET hits {value}; EXEC")
                assert reply in ([OK, OK], None)
                stored += [value] if reply == [OK, OK] else []
            return stored

        near, far, seen, scripted, plain, watched = await asyncio.gather(
            repeat(survivor, TRANSFER),
            repeat(third, TRANSFER),
            repeat(third, "MULTI; GET a; GET b; EXEC"),
            repeat(third, HIT),
            repeat(survivor, "INCR hits", kills=True),
            increment_watching(),
        )

        assert [[-n, n] for n in range(2 * rounds, 0, -1)] == sorted(near + far)
        assert {0} == {int(a) + int(b) for a, b in seen}
        assert list(range(1, 3 * rounds + 1)) == sorted(scripted + plain + watched)

    run_cluster(scenario, size=3, partition_count=8, seed=seed)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_transaction_whose_response_is_lost_returns_its_first_replies(
    cluster: TestCluster,
) -> None:
    """The retry must neither run again, nor take its own write for a conflict with WATCH."""
    owner, backup, third = await roles(cluster)
    session = Session(cluster, third)
    await session.ask("WATCH a")
    forbid_tunnels(cluster)

    def cut_and_apply(run: RunCommands, *arguments: Any, apply: Any = RunCommands.apply) -> Any:
        if len(run.commands) == 2:
            cluster.cut(owner, third)
        return apply(run, *arguments)

    async def is_copied() -> bool:
        return backup in await cluster.copies("resp:0", "b")

    async def overtake() -> None:
        await cluster.eventually(is_copied, within=1.0)
        await Session(cluster, backup).ask("INCRBY b 10")
        await cluster.kill(owner)
        cluster.heal()

    with patch.object(RunCommands, "apply", cut_and_apply):
        replies, _ = await asyncio.gather(session.ask(TRANSFER), overtake())

    assert [-1, 1] == replies
    assert [b"-1", b"11"] == await session.ask("MGET a b")


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_transaction_that_dies_with_its_owner_is_never_seen(cluster: TestCluster) -> None:
    owner, backup, third = await roles(cluster)
    forbid_tunnels(cluster)
    cluster.cut(owner, backup)

    async def read() -> object:
        await cluster.sleep(0.02)
        assert [owner] == await cluster.copies("resp:0", "b")
        return await Session(cluster, third).ask("MULTI; GET t; GET a; GET b; EXEC")

    async def crash() -> None:
        await cluster.sleep(0.1)
        await cluster.kill(owner, power_loss=True)

    writing = Session(cluster, owner).ask(TRANSFER)
    _, seen, _ = await asyncio.gather(writing, read(), crash(), return_exceptions=True)

    assert [b"0", None, None] == seen


@cluster_test("simulated", size=1, limits=LimitsConfig(value_bytes_max=4096))
async def test_a_transaction_that_cannot_be_atomic_changes_nothing(cluster: TestCluster) -> None:
    session = Session(cluster, 0)
    for lines, error in {
        "SELECT 1; WATCH a; SELECT 0; MULTI; SET a 1; EXEC": "one database",
        "MULTI; SET a 1; FLUSHALL; EXEC": "EXECABORT",
        "MULTI; SET a 1; COPY a {a}b DB 0; EXEC": "EXECABORT",
        f"MULTI; SET a 1; MGET{' a' * KEYS_MAX}; EXEC": "EXECABORT",
        f"WATCH a{' a' * KEYS_MAX}; MULTI; SET a 1; EXEC": "EXECABORT",
        "MULTI; SETRANGE a 3000 x; COPY a {a}b; EXEC": "value_bytes_max",
        "MULTI; SETRANGE a 2000 x; MGET a a a; EXEC": "value_bytes_max",
        f"MULTI; SET a 1; SET b {'x' * 3000}; GET b; EXEC": "value_bytes_max",
        f"MSET{' a 1' * (KEYS_MAX + 1)}": "split it",
        "CONFIG SET appendonly yes": "cannot change",
    }.items():
        assert error in (await session.ask(lines)).text
        assert 0 == await session.ask("DBSIZE")


@cluster_test("simulated", size=3)
async def test_any_keys_of_a_database_are_atomic_together_through_any_member(
    cluster: TestCluster,
) -> None:
    for index in range(3):
        session = Session(cluster, index)
        for lines, reply in {
            "MULTI; FLUSHDB; SET a 1; INCR b; DBSIZE; EXEC": [OK, OK, 1, 2],
            "WATCH b; MULTI; RENAME a c; KEYS c*; EXEC": [OK, [b"c"]],
            "MSETNX a 1 b 1": 0,
            "EVAL return(redis.call('incr','undeclared')) 0": 1,
            "RPUSH y 7; BLPOP x y 1": [b"y", b"7"],
            "MULTI; DEL b undeclared; RANDOMKEY; SCAN 0; EXEC": [2, b"c", [b"0", [b"c"]]],
        }.items():
            assert reply == await session.ask(lines), lines


@cluster_test("simulated", size=2, limits=LimitsConfig(memory_bytes_max=2**20), partition_count=8)
async def test_info_counts_hits_misses_and_evictions(cluster: TestCluster) -> None:
    session = Session(
        cluster, await cluster.owner_of(node_of(cluster, 0).map("resp:1").partition_of(""))
    )
    for key in range(8):
        await session.ask(f"SELECT {key % 2}; SET {key} 1; GET {key}; MGET {key} absent")
    before = await session.ask("INFO stats")
    for key in range(40):
        await cluster.member(0).map("pages").set(key, "x" * 50_000)
    after = await session.ask("INFO stats")

    assert b"keyspace_hits:16\r\nkeyspace_misses:8\r\n" in before
    assert 0 == parse_info(before.decode()).evicted < parse_info(after.decode()).evicted


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_transaction_invalidates_its_members_near_cache(cluster: TestCluster) -> None:
    _, _, third = await roles(cluster)
    session = Session(cluster, third)

    async def read_around_transfers() -> list[object]:
        near, seen = node_of(cluster, third).map("resp:0", near_cache=NearCache()), []
        for _ in range(3):
            await session._ask(TRANSFER)
            seen.append(await near.get("b"))
        return seen

    assert [1, 2, 3] == await run_on(cluster, third, read_around_transfers)


@pytest.mark.sim
def test_a_database_with_a_store_accepts_transactions_on_one_key() -> None:
    store = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        session = Session(cluster, 0)

        assert "has a store" in (await session.ask(TRANSFER)).text
        assert [1, 2] == await session.ask("MULTI; INCR a; INCR a; EXEC")
        assert 2 == await store.load("a")
        assert [OK, 2] == [await session.ask(line) for line in ("MSET b 1 c 2", "DEL a b")]
        assert {"c": b"2"} == store.rows
        assert "no collection" in (await session.ask("LPUSH list a")).text

    run_cluster(scenario, size=1, partition_count=8, stores={"resp:0": StoreConfig(store=store)})


@pytest.mark.sim
@pytest.mark.parametrize("stall", [0.0, 3.5])
@pytest.mark.parametrize("seed", range(2))
def test_a_transaction_that_only_the_second_backup_has_stays_whole(seed: int, stall: float) -> None:
    """Unless it was acknowledged, it may be gone. A stalled caller retries late."""

    async def scenario(cluster: TestCluster) -> None:
        await Session(cluster, 0).ask("MSET a 0 b 0")
        node, indexes = node_of(cluster, 0), {one.id: one.index for one in cluster.members}
        row = node.partition_table().assignments[node.map("resp:0").partition_of("t")]
        owner, heir, second = (indexes[one] for one in row.replicas)
        caller = 6 - owner - heir - second
        cluster.cut(owner, heir)
        cluster.link(second, heir, latency=0.03)

        async def crash() -> None:
            await cluster.sleep(0.005)
            await cluster.pause(caller)
            await cluster.kill(owner)
            await asyncio.gather(Session(cluster, heir).ask("INCRBY a 0"), wake())

        async def wake() -> None:
            await cluster.sleep(stall)
            await cluster.resume(caller)

        transfer = Session(cluster, caller if stall else owner).ask(TRANSFER)
        replies, crashed = await asyncio.gather(transfer, crash(), return_exceptions=True)
        await cluster.sleep(2.0)

        assert crashed is None
        assert not stall or [-1, 1] == replies
        values = await Session(cluster, heir).ask("MGET a b")
        assert [b"-1", b"1"] == values or ([b"0", b"0"] == values and replies != [-1, 1])

    run_cluster(scenario, size=4, replica_count=3, partition_count=4, seed=seed)


@pytest.mark.sim
@pytest.mark.parametrize("write", ["through", "behind"])
@pytest.mark.parametrize(
    "lines", ["MULTI; DEL k; EXEC", "MULTI; SET k 7; DEL k; EXEC", "GETDEL k", "SET k 7 EXAT 1"]
)
def test_a_delete_removes_a_row_that_is_not_in_memory(
    write: Literal["through", "behind"], lines: str
) -> None:
    store = RecordingStore()
    store.rows["k"] = 1

    async def is_removed() -> bool:
        return "k" not in store.rows

    async def scenario(cluster: TestCluster) -> None:
        await Session(cluster, 0).ask(lines)
        await cluster.eventually(is_removed, within=5.0)

    stores = {"resp:0": StoreConfig(store=store, read=False, write=write)}
    run_cluster(scenario, size=1, partition_count=8, stores=stores)


@cluster_test("simulated", size=1)
async def test_a_change_of_one_watched_key_aborts_the_transaction(cluster: TestCluster) -> None:
    reply = await Session(cluster, 0).ask(f"WATCH a b; SET b 1; {TRANSFER}")

    assert reply is None


@cluster_test("simulated", size=1)
async def test_a_second_watch_of_a_key_does_not_hide_its_change(cluster: TestCluster) -> None:
    reply = await Session(cluster, 0).ask(f"WATCH a; SET a 1; WATCH a; {TRANSFER}")

    assert reply is None


@cluster_test("simulated", size=1)
async def test_a_transaction_that_only_reads_may_watch_keys(
    cluster: TestCluster,
) -> None:
    session = Session(cluster, 0)
    await session.ask("MSET a 1 b 2 c 3")
    for lines, reply in {
        "WATCH a b; MULTI; EXEC": [],
        "WATCH a b; MULTI; MGET a b; GET c; ECHO d; EXEC": [[b"1", b"2"], b"3", b"d"],
        "WATCH a b; SET b 2; MULTI; EXEC": None,
        "WATCH a b; SET b 2; MULTI; GET a; EXEC": None,
        "WATCH a b; DEL a; MULTI; GET a; EXEC": None,
    }.items():
        assert reply == await session.ask(lines), lines


@cluster_test("simulated", size=1)
async def test_a_set_in_a_transaction_removes_the_tags(cluster: TestCluster) -> None:
    shared = node_of(cluster, 0).map("resp:0")
    await run_on(cluster, 0, lambda: shared.set("a", 1, tags=["old"]))

    await Session(cluster, 0).ask("MULTI; MSET a 2; EXEC")

    assert 0 == await run_on(cluster, 0, lambda: shared.invalidate_tags("old"))


@cluster_test("simulated", size=3, partition_count=8)
async def test_mget_never_sees_half_of_an_mset(cluster: TestCluster) -> None:
    """The reader has a copy of one key, and must fetch the other."""
    owner, _, third = await roles(cluster)
    writer, reader = Session(cluster, owner), Session(cluster, third)

    async def after(seconds: float, session: Session, line: str) -> Any:
        await cluster.sleep(seconds)
        return await session.ask(line)

    for n in range(40):
        await writer.ask(f"MSET a{n} old b{n} old")
        await after(0.05, reader, f"GET a{n}; GET a{n}; GET a{n}")

        _, (one, other) = await asyncio.gather(
            after(0.002, writer, f"MSET a{n} new b{n} new"),
            after(0.001 + n * 0.00005, reader, f"MGET a{n} b{n}"),
        )

        assert one == other


@cluster_test("simulated", size=1)
async def test_a_transaction_counts_no_expired_key_and_takes_the_ports_commands(
    cluster: TestCluster,
) -> None:
    session = Session(cluster, 0)
    await session.ask("SET a 1 PX 10; SET b 1 PX 10; SET b 2; SET c 1 EX 100")
    await cluster.sleep(0.02)

    assert [2, OK, 0] == await session.ask("MULTI; DBSIZE; CLIENT SETNAME x; PUBSUB NUMPAT; EXEC")
