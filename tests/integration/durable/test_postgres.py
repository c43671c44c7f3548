"""Failures that only PostgreSQL and etcd have."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import socket
import threading
import uuid
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from cache.cluster.discovery.etcd import EtcdPeers
from cache.cluster.discovery.etcd_gateway import EtcdError, Json
from cache.cluster.ids import Address
from cache.cluster.transport.inherited import let_go
from cache.durable import App, AppConfig, Entities
from cache.durable.placement import Offer, Rank
from cache.durable.postgres import statements
from cache.durable.postgres.connection import Database
from cache.durable.postgres.rosters import EtcdRoster
from cache.durable.postgres.store import PostgresStore
from cache.durable.store import SHARD_COUNT, ShardWrite
from cache.errors import ConfigError, IndeterminateError, RejectedError, StorageFailedError
from tests.integration.durable.test_stores import Counter
from tests.integration.etcd_server import etcd_server
from tests.integration.postgres_server import Postgres, postgres_server
from tests.integration.waiting import eventually
from tests.ports import free_port

pytestmark = pytest.mark.slow

CONFIG = AppConfig(session_ttl=2, operation_timeout=2)


def load(url: str, keeper: str | None = None) -> tuple[App, Entities[Counter]]:
    app = App(url, CONFIG, name=uuid.uuid4().hex, keeper=keeper)
    return app, app.entity(Counter)


async def add_once(counters: Entities[Counter], key: str) -> int:
    """Repeat an increment under one key until it is acknowledged."""
    async with asyncio.timeout(60):
        while True:
            try:
                return await counters.options(key=key)["a"].add(1)
            except (RejectedError, IndeterminateError):
                continue


async def has_stopped_serving(app: App) -> None:
    async def is_so() -> bool:
        return not app._caller.running().store.owned()

    await eventually(is_so, within=60, what="the end of the lease")


@asynccontextmanager
async def joined(app: App, config: AppConfig) -> AsyncIterator[PostgresStore]:
    store = (await app._location.open(config, is_worker=True)).store
    assert isinstance(store, PostgresStore)
    async with asyncio.timeout(60):
        try:
            await store.join(Offer(Address("127.0.0.1:1"), Rank.WORKER))
            yield store
        finally:
            await store.close()


async def test_work_continues_after_a_crash_of_the_server(postgres: Postgres) -> None:
    app, counters = load(postgres.url)
    async with app:
        assert 1 == await add_once(counters, "before")

        await asyncio.to_thread(postgres.kill)
        try:
            await has_stopped_serving(app)
            with pytest.raises(RejectedError, match=r"PostgreSQL at 127\.0\.0\.1/postgres: "):
                await counters["a"].add(10)
        finally:
            await asyncio.to_thread(postgres.start)

        assert 2 == await add_once(counters, "after")


async def test_a_silent_server_hangs_neither_a_call_nor_the_shutdown(postgres: Postgres) -> None:
    app, counters = load(postgres.url)
    async with app:
        assert 1 == await add_once(counters, "before")
        with postgres.paused():
            with pytest.raises((IndeterminateError, RejectedError)):
                await counters.options(key="during")["a"].add(1)
            await app.close()
    async with app:
        assert 2 == await add_once(counters, "during")


async def test_a_write_that_its_sender_gave_up_cannot_overwrite_a_later_one(
    postgres: Postgres,
) -> None:
    store = (await load(postgres.url)[0]._location.open(AppConfig(), is_worker=True)).store
    assert isinstance(store, PostgresStore)
    try:
        await store.join(Offer(Address("127.0.0.1:1"), Rank.WORKER))
        token, store._numbers = store.owned()[0], itertools.count(2, -1)

        await store._write([ShardWrite(0, token, {b"key": b"later"})])
        await store._write([ShardWrite(0, token, {b"key": b"earlier"})])

        assert {0: {b"key": b"later"}} == await store.read({0: token})
    finally:
        await store.close()


async def test_a_worker_lives_until_it_has_lost_both_connections(postgres: Postgres) -> None:
    app, config = load(postgres.url)[0], AppConfig(session_ttl=600)
    async with joined(app, config) as stalled, joined(app, config) as other:
        await stalled._scope.close()

        async def is_alive_without(database: Database) -> bool:
            ((backend,),) = await database.run("SELECT pg_backend_pid()")
            await database.close()

            async def has_ended() -> bool:
                return (backend,) not in await other._writing.run(
                    "SELECT pid FROM pg_stat_activity"
                )

            await eventually(has_ended, within=60, what="the end of the server process")
            await other._look()
            return stalled._member in other._view.members

        assert await is_alive_without(stalled._ownership)
        assert not await is_alive_without(stalled._writing)


async def test_a_worker_survives_a_restart_of_the_server(postgres: Postgres) -> None:
    app, config = load(postgres.url)[0], AppConfig(session_ttl=600)
    async with joined(app, config) as late, joined(app, config) as other:
        await late._scope.close()
        await other._scope.close()
        await asyncio.to_thread(postgres.kill)
        await asyncio.to_thread(postgres.start)
        await other._ownership.close()

        await other._look()

        assert late._member in other.members()


@pytest.mark.parametrize("server", ["same", "other"])
async def test_workers_ignore_those_of_a_copy_of_their_database_in_the_same_etcd(
    postgres: Postgres, tmp_path: Path, server: str
) -> None:
    """Otherwise they would pass runs to a staging system that was restored from their backup."""
    name, config = f"copy_{uuid.uuid4().hex}", AppConfig(session_ttl=600)
    async with AsyncExitStack() as stack:
        keeper = (await stack.enter_async_context(etcd_server(tmp_path))).url.replace(
            "http", "etcd"
        )
        app = App(postgres.url, name=name, keeper=keeper)
        original = await stack.enter_async_context(joined(app, config))
        if server == "same":
            await original._writing.run(f"CREATE DATABASE {name}")
            url = f"{postgres.url}?dbname={name}"
        else:
            url = stack.enter_context(postgres_server()).url
        ((version, secret, _),) = await original._writing.run(statements.READ_APP, {"app": name})
        row = {"app": name, "format": version, "secret": secret, "keeper": "etcd"}
        stack.push_async_callback((database := Database(url, 60)).close)
        await database.run(statements.CREATE_TABLES)
        await database.run(statements.ADD_APP, row | {"shard_count": SHARD_COUNT})

        copy = await stack.enter_async_context(joined(App(url, name=name, keeper=keeper), config))
        await original._look()

        assert [original._member] == list(original.members())
        assert [copy._member] == list(copy.members())


async def test_a_read_may_exceed_the_timeout_while_rows_arrive(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = f"{statements.READ_RECORDS} AND pg_sleep(0.1)::text = ''"
    monkeypatch.setattr(statements, "READ_RECORDS", slow)
    records = {bytes([number]): bytes(20_000) for number in range(30)}
    async with joined(load(postgres.url)[0], AppConfig(operation_timeout=2)) as store:
        token = store.owned()[0]
        await store.write([ShardWrite(0, token, {**records})])

        assert {0: records} == await store.read({0: token})


async def test_a_large_write_may_exceed_the_timeout(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(statements, "WRITE", f"{statements.WRITE}, pg_sleep(2.5)")
    records = {b"key": bytes(10_000_000)}
    async with joined(load(postgres.url)[0], AppConfig(operation_timeout=2)) as store:
        token = store.owned()[0]
        await store.write([ShardWrite(0, token, {**records})])

        assert {0: records} == await store.read({0: token})


async def test_a_statement_that_was_given_up_stops_waiting_for_its_lock(postgres: Postgres) -> None:
    lock = "SELECT pg_advisory_lock(17)"
    holder, waiter = Database(postgres.url, 60), Database(postgres.url, 1)

    async def nobody_waits() -> bool:
        return not await holder.run("SELECT pid FROM pg_locks WHERE objid = 17 AND NOT granted")

    try:
        await holder.run(lock)
        with pytest.raises(StorageFailedError):
            await waiter.run(lock)

        await eventually(nobody_waits, within=10, what="the end of the wait")
    finally:
        await waiter.close()
        await holder.close()


async def test_a_cancelled_statement_does_not_fail_the_next_one(postgres: Postgres) -> None:
    """The server is silent, so it confirms no cancellation, and the caller cancels again."""
    database = Database(postgres.url, 60)
    try:
        await database.run("SELECT 1")
        with postgres.paused():
            async with asyncio.TaskGroup() as group:
                statement = group.create_task(database.run("SELECT 2"))
                while not statement.done():
                    await asyncio.sleep(0)
                    statement.cancel()

        assert [(3,)] == await database.run("SELECT 3")
    finally:
        await database.close()


async def test_a_connection_that_cannot_write_is_replaced(postgres: Postgres) -> None:
    """During a fail-over, the database's name can still lead to the old primary, which is now a standby."""
    database, write = Database(postgres.url, 60), "CREATE TEMPORARY TABLE written ()"
    try:
        await database.run("SET default_transaction_read_only = on")
        with pytest.raises(StorageFailedError, match="read-only"):
            await database.run(write)

        assert [] == await database.run(write)
    finally:
        await database.close()


async def test_a_standby_does_not_hide_the_primary(postgres: Postgres) -> None:
    """A new owner that read from a standby could miss the last writes of the previous owner."""
    with postgres_server() as standby:
        standby.kill()
        (standby._data / "standby.signal").touch()
        standby.start()
        database = Database(postgres.url.replace("@", f"@127.0.0.1:{standby.port},"), 60)
        try:
            assert [(False,)] == await database.run("SELECT pg_is_in_recovery()")
        finally:
            await database.close()


async def test_a_silent_host_does_not_hide_the_next_one_of_the_url(postgres: Postgres) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = postgres.url.replace("@", f"@127.0.0.1:{silent.getsockname()[1]},")
        database = Database(url, 2)
        try:
            assert [(1,)] == await database.run("SELECT 1")
        finally:
            await database.close()


async def test_a_silent_address_does_not_hide_the_next_one_of_its_name(postgres: Postgres) -> None:
    with socket.create_server(("127.0.0.2", postgres.port)):
        found = [
            *socket.getaddrinfo("127.0.0.2", postgres.port, type=socket.SOCK_STREAM),
            *socket.getaddrinfo("127.0.0.1", postgres.port, type=socket.SOCK_STREAM),
        ]
        database = Database(postgres.url.replace("127.0.0.1", "db.test"), 10)
        try:
            with mock.patch.object(socket, "getaddrinfo", return_value=found):
                assert [(1,)] == await database.run("SELECT 1")
        finally:
            await database.close()


async def test_the_exit_would_not_wait_for_the_lookup_of_the_database() -> None:
    """Python joins the threads of all pools before the app can close."""
    is_awaited: list[bool] = []

    def look_up(*_: object, **__: object) -> None:
        thread = threading.current_thread()
        is_awaited.append(not thread.daemon)
        raise socket.gaierror

    with mock.patch.object(socket, "getaddrinfo", look_up), pytest.raises(StorageFailedError):
        await Database("postgresql://db.test/jobs", 10).run("SELECT 1")

    assert [False] == is_awaited


async def test_a_connection_opens_while_the_default_executor_is_full(postgres: Postgres) -> None:
    """Tasks that use `asyncio.to_thread` must not delay a takeover, which opens a connection."""
    loop, done = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, done.wait)
    database = Database(postgres.url.replace("127.0.0.1", "localhost"), 10)
    try:
        assert [(1,)] == await database.run("SELECT 1")
    finally:
        done.set()
        await busy
        await database.close()


@pytest.mark.filterwarnings("ignore:This process")
async def test_a_forked_child_does_not_keep_a_connection_open(postgres: Postgres) -> None:
    """Otherwise a killed worker would seem alive for as long as the child of a task lives."""
    database, other = Database(postgres.url, 60), Database(postgres.url, 60)
    ((backend,),) = await database.run("SELECT pg_backend_pid()")
    if (child := os.fork()) == 0:
        try:
            signal.pause()
        finally:
            os._exit(0)

    async def has_ended() -> bool:
        return (backend,) not in await other.run("SELECT pid FROM pg_stat_activity")

    try:
        assert [(backend,)] == await database.run("SELECT pg_backend_pid()")
        assert database._connection is not None
        let_go([database._connection])  # As at a kill, the server gets no message.

        await eventually(has_ended, within=15, what="the end of the server process")
    finally:
        os.kill(child, signal.SIGKILL)
        await asyncio.to_thread(os.waitpid, child, 0)
        await database.close()
        await other.close()


async def test_a_database_without_an_encoding_works(postgres: Postgres) -> None:
    name, database = f"ascii_{uuid.uuid4().hex}", Database(postgres.url, 60)
    try:
        await database.run(
            f"CREATE DATABASE {name} ENCODING SQL_ASCII LOCALE 'C' TEMPLATE template0"
        )
    finally:
        await database.close()
    app, counters = load(f"{postgres.url}?dbname={name}")

    async with app:
        assert 1 == await add_once(counters, "key")


@pytest.mark.parametrize(
    ("setting", "default", "used"),
    [
        ("default_transaction_isolation", "serializable", "read committed"),
        ("idle_session_timeout", "10min", "0"),
        ("statement_timeout", "30s", "0"),
        ("tcp_keepalives_idle", "7200", "30"),
    ],
)
async def test_a_harmful_default_of_the_server_does_not_apply(
    postgres: Postgres, setting: str, default: str, used: str
) -> None:
    database = Database(f"{postgres.url}?options=-c%20{setting}%3D{default}", 60)
    try:
        assert [(used,)] == await database.run(f"SHOW {setting}")
    finally:
        await database.close()


@pytest.mark.parametrize(("default", "used"), [("off", "on"), ("remote_apply", "remote_apply")])
async def test_a_commit_waits_for_the_disk_whatever_the_default_of_the_server(
    postgres: Postgres, default: str, used: str
) -> None:
    database = Database(f"{postgres.url}?options=-c%20synchronous_commit%3D{default}", 60)
    try:
        assert [(used,)] == await database.run("SHOW synchronous_commit")
    finally:
        await database.close()


async def test_a_worker_stops_serving_without_etcd_and_returns_with_it(
    postgres: Postgres, tmp_path: Path
) -> None:
    async with etcd_server(tmp_path) as etcd:
        app, counters = load(postgres.url, etcd.url.replace("http", "etcd"))
        async with app:
            assert 1 == await add_once(counters, "before")
            await etcd.kill()
            await has_stopped_serving(app)
            await etcd.start()
            assert 2 == await add_once(counters, "after")


async def test_a_heartbeat_moves_to_the_lease_that_replaces_an_unconfirmed_one(
    tmp_path: Path,
) -> None:
    async with etcd_server(tmp_path) as etcd, AsyncExitStack() as stack:
        roster = EtcdRoster(EtcdPeers(endpoints=(etcd.url,)), "work", "a", 600)
        stack.push_async_callback(roster.withdraw)
        await roster.beat(b"same")
        folder = roster._folder
        old, folder._lease = folder._lease, "1"  # etcd confirms no renewal of this one.

        await roster.beat(b"same")
        assert roster._ask is not None
        await roster._ask("/v3/lease/revoke", {"ID": old})

        assert 1 == await roster.count()


async def test_a_roster_lists_members_whose_heartbeats_exceed_a_page_and_a_mebibyte(
    tmp_path: Path,
) -> None:
    heartbeats = {f"m{number}": bytes([number]) * 20_000 for number in range(70)}
    async with etcd_server(tmp_path) as etcd, AsyncExitStack() as stack:
        for name, heartbeat in heartbeats.items():
            pair = {"key": f"/cachegrid/work/{name}".encode(), "value": heartbeat}
            await etcd.ask("/v3/kv/put", msgspec.to_builtins(pair))
        roster = EtcdRoster(EtcdPeers(endpoints=(etcd.url,)), "work", "m0", 600)
        stack.push_async_callback(roster.withdraw)

        assert heartbeats == await roster.beat(heartbeats["m0"])


async def test_a_member_withdraws_a_heartbeat_whose_confirmation_was_lost(tmp_path: Path) -> None:
    async with etcd_server(tmp_path) as etcd:
        roster = EtcdRoster(EtcdPeers(endpoints=(etcd.url,)), "work", "a", 600)

        async def ask(path: str, question: Json) -> Json:
            answer: Json = await etcd.ask(path, question)
            if path == "/v3/kv/put":
                raise EtcdError("the connection was lost")
            return answer

        roster._ask = ask
        with pytest.raises(StorageFailedError):
            await roster.beat(b"alive")
        assert 1 == await roster.count()

        await roster.withdraw()

        assert 0 == await roster.count()


async def test_workers_with_different_keepers_are_refused(postgres: Postgres) -> None:
    name = uuid.uuid4().hex
    async with App(postgres.url, name=name):
        with pytest.raises(
            ConfigError, match=r"is postgresql, not etcd\. To change it, stop all workers"
        ):
            await App(postgres.url, name=name, keeper="etcd://127.0.0.1:1").start()


async def test_a_report_creates_no_application(postgres: Postgres) -> None:
    for _ in range(2):
        with pytest.raises(ConfigError, match="the database has no app named 'typo'"):
            await App(postgres.url, name="typo").report()


async def test_an_unreachable_server_fails_the_start_without_showing_the_password() -> None:
    with pytest.raises(StorageFailedError, match=r"PostgreSQL at 127\.0\.0\.1/shop: ") as raised:
        await App(f"postgresql://ada:hunter2@127.0.0.1:{free_port()}/shop").start()

    assert "hunter2" not in str(raised.value)
