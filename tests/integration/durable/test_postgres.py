"""Jobs on PostgreSQL and etcd: connections, fail-over, privileges, and the caller's transaction."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import tempfile
import threading
import uuid
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from unittest import mock

import psycopg
import pytest
import sqlalchemy
from psycopg.rows import dict_row
from sqlalchemy.orm import Session

from cache.cluster.net.inherited import let_go
from cache.database.jobs.operation import Operation
from cache.database.jobs.queries import ReadNames
from cache.database.jobs.requests import Submit
from cache.database.postgres.connection import PostgresConnection
from cache.durable import App, AppConfig, KeyConflictError, SyncApp, UnknownRunError, UsageError
from cache.durable.locations.postgres import InPostgres
from cache.errors import (
    CodecError,
    ConfigError,
    IndeterminateError,
    RejectedError,
    StorageError,
    StorageMismatchError,
    UnavailableError,
)
from tests.integration.durable.places import until
from tests.integration.durable.test_stores import Counter
from tests.support.ports import free_port
from tests.support.postgres_server import USER, postgres_server
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def name():
    return f"t{uuid.uuid4().hex[:16]}"


@pytest.fixture
def sql(postgres):
    def run(statement, url=postgres.url):
        with psycopg.connect(url, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.description and cursor.fetchall()

    return run


@pytest.fixture
async def connect(postgres, name):
    """Opens the `Database` of one more process."""
    async with AsyncExitStack() as stack:

        async def connect(worker=None, *, url=postgres.url, keeper=None, timeout=20):
            config = AppConfig(operation_timeout=timeout)
            database = await InPostgres.of(url, name, keeper).open(config, is_worker=True)
            stack.push_async_callback(database.close)
            if worker:
                await database.enter(worker)
            return database

        yield connect


async def double(number: int) -> int:
    return 2 * number


def submit(key):
    return Submit(key, "task", None, '{"task":"task"}', b"", is_keyed=True)


async def insist(function, *arguments):
    """Repeat a call until it is acknowledged."""
    async with asyncio.timeout(60):
        while True:
            try:
                return await function(*arguments)
            except (RejectedError, IndeterminateError):
                await asyncio.sleep(0.05)


async def sees_death(database, worker):
    async def is_so():
        return worker not in await database.pulses([worker])

    await eventually(is_so, within=30, what=f"the death of {worker}")


class Stall(Operation[None], frozen=True):
    """Stops inside its transaction, after a read whose result it may leave unread."""

    has_begun: threading.Event
    may_end: threading.Event
    database: object = None

    def apply(self, tables):
        if self.database is not None:  # As a process that is stopped while it receives.
            wire = self.database._session.connection._wire
            wire.send_query_params(b"SELECT repeat('x', 50000000)", None)
            wire.pipeline_sync()
        self.has_begun.set()
        self.may_end.wait(60)
        tables.write("DELETE FROM jobs_runs")


# -- outages -------------------------------------------------------------------------------------


async def test_work_continues_after_a_crash_of_the_server(postgres, name):
    app = App(postgres.url, AppConfig(operation_timeout=2, crashes_max=1), name=name)
    calls, has_begun, may_end = [], asyncio.Event(), asyncio.Event()

    @app.task
    async def long() -> int:
        calls.append(has_begun.set())
        await may_end.wait()
        return len(calls)

    async with app:
        run = await insist(long.options(key="k").submit)
        await has_begun.wait()
        await asyncio.to_thread(postgres.kill)
        try:
            with pytest.raises(RejectedError, match=r"PostgreSQL at 127\.0\.0\.1/postgres: "):
                await long.submit()
            may_end.set()
        finally:
            await asyncio.to_thread(postgres.start)

        assert 1 == await insist(run.result)


async def test_a_silent_server_hangs_neither_a_call_nor_the_shutdown(postgres, name):
    app = App(postgres.url, AppConfig(operation_timeout=1, leave_timeout=1), name=name)
    counter = app.entity(Counter).options(key="once")["a"]
    async with asyncio.timeout(60):
        async with app:
            with postgres.paused():
                with pytest.raises((IndeterminateError, RejectedError)):
                    await counter.add(1)
                await app.close()
        async with app:
            assert 1 == await insist(counter.add, 1)


@pytest.mark.parametrize("is_receiving", [False, True])
async def test_a_stopped_process_loses_the_lock_and_its_transaction(
    connect, sql, name, is_receiving
):
    stopped, other = await connect(timeout=2), await connect(timeout=2)
    stall = Stall(threading.Event(), threading.Event(), stopped if is_receiving else None)
    stalled = asyncio.ensure_future(stopped.apply([stall], 2))
    await asyncio.to_thread(stall.has_begun.wait)
    try:
        assert [None] == await other.apply([submit("a")], 30)
    finally:
        stall.may_end.set()

    with pytest.raises((IndeterminateError, RejectedError)):
        await stalled
    assert [("a",)] == sql(f"SELECT id FROM cachegrid_{name}_runs")


async def test_reads_and_submits_without_a_key_do_not_wait_for_the_lock(connect):
    holder, other = await connect(timeout=600), await connect()
    stall = Stall(threading.Event(), threading.Event())
    stalled = asyncio.ensure_future(holder.apply([stall], 600))
    await asyncio.to_thread(stall.has_begun.wait)
    try:
        await other.apply([Submit("a", "task", None, "lane", b"")], 20)
        assert ["lane"] == (await other.apply([ReadNames()], 20))[0].lanes
        with pytest.raises(UnavailableError):
            await other.apply([submit("b")], 0.2)
    finally:
        stall.may_end.set()
        await stalled


async def test_a_name_that_cannot_be_indexed_is_refused(connect):
    with pytest.raises(CodecError, match="shorter"):
        await (await connect()).apply([submit(os.urandom(5000).hex())], 20)


# -- who is alive --------------------------------------------------------------------------------


async def test_a_worker_lives_until_it_has_lost_both_connections(connect):
    dying, other = await connect("dying"), await connect("other")
    await dying.apply([ReadNames()], 20)

    await dying._watch.close()
    for _ in range(5):
        assert "dying" in await other.pulses(["dying"])

    await dying.close()
    await sees_death(other, "dying")


async def test_an_earlier_name_of_a_process_is_dead(connect):
    renamed, other = await connect("old"), await connect("other")

    await renamed.enter("new")

    await sees_death(other, "old")
    assert (await other.pulses(["new"]))["new"] is not None


async def test_a_restart_of_the_server_is_no_death_and_rings_the_bell(postgres, connect):
    late, other, rung = await connect("late"), await connect("other"), asyncio.Event()
    await other.listen(rung.set)
    await asyncio.to_thread(postgres.kill)
    await late.close()
    rung.clear()
    await asyncio.to_thread(postgres.start)

    await asyncio.wait_for(rung.wait(), 30)
    for _ in range(5):
        assert {"late": None} == await insist(other.pulses, ["late"])


@pytest.mark.filterwarnings("ignore:This process")
async def test_a_forked_child_does_not_keep_a_killed_worker_alive(connect):
    parent, other = await connect("parent"), await connect("other")
    if (child := os.fork()) == 0:
        try:
            signal.pause()
        finally:
            os._exit(0)
    try:
        await parent.pulses([])
        parent._watch._keeping.cancel()
        parent._watch._stop_reading()
        let_go([parent._watch._session.connection])  # As at a kill, the server gets no message.

        await sees_death(other, "parent")
    finally:
        os.kill(child, signal.SIGKILL)
        await asyncio.to_thread(os.waitpid, child, 0)


async def test_pulses_stop_without_etcd_and_return_with_it(connect, etcd):
    keeper = etcd.url.replace("http", "etcd")
    database = await insist(lambda: connect("a", keeper=keeper))
    await etcd.kill()

    with pytest.raises(UnavailableError, match="etcd"):
        await database.pulses(["a"])

    await etcd.start()
    assert await insist(database.pulses, ["a"]) != await insist(database.pulses, ["a"])


async def test_a_lease_does_not_count_in_a_copy_of_the_database(postgres, connect, etcd, sql, name):
    keeper = etcd.url.replace("http", "etcd")
    sql(f"CREATE DATABASE {name}")
    original = await insist(lambda: connect("original", keeper=keeper))
    copy = await insist(lambda: connect("copy", url=f"{postgres.url}?dbname={name}", keeper=keeper))

    await insist(original.pulses, [])

    assert {"original": None} == await insist(copy.pulses, ["original"])


async def test_another_keeper_is_refused_while_a_worker_runs(postgres, name):
    async with App(postgres.url, name=name):
        with pytest.raises(ConfigError, match="is postgresql, not etcd; to change it, stop"):
            await App(postgres.url, name=name, keeper=f"etcd://127.0.0.1:{free_port()}").start()


# -- connections ---------------------------------------------------------------------------------


async def test_a_fail_over_skips_the_standby_and_finds_the_new_primary(postgres, connect, sql):
    with postgres_server() as first:
        url = postgres.url.replace("@", f"@127.0.0.1:{first.port},")
        await connect()
        database = await connect(url=url)
        await database.apply([submit("a")], 20)
        first.kill()
        (first._data / "standby.signal").touch()
        first.start()

        assert [None] == await database.apply([submit("b")], 20)
        assert [(True,)] == sql("SELECT pg_is_in_recovery()", first.url)


async def test_a_connection_that_can_no_longer_write_is_replaced(connect):
    database = await connect()
    await database.apply([submit("a")], 20)
    database._session.connection.run("SET default_transaction_read_only = on")

    assert [None] == await database.apply([submit("b")], 20)


def test_a_silent_address_does_not_hide_the_next_one(postgres):
    with socket.create_server(("127.0.0.2", postgres.port)):
        found = [
            *socket.getaddrinfo("127.0.0.2", postgres.port, type=socket.SOCK_STREAM),
            *socket.getaddrinfo("127.0.0.1", postgres.port, type=socket.SOCK_STREAM),
        ]
        with (
            mock.patch.object(socket, "getaddrinfo", return_value=found),
            closing(
                PostgresConnection(postgres.url.replace("127.0.0.1", "db.test"), 600)
            ) as connection,
        ):
            assert [(1,)] == connection.run("SELECT 1")


@pytest.mark.parametrize(
    ("setting", "default", "used"),
    [
        ("default_transaction_isolation", "serializable", "read committed"),
        ("idle_session_timeout", "10min", "0"),
        ("statement_timeout", "30s", "0"),
        ("tcp_keepalives_idle", "7200", "30"),
        ("synchronous_commit", "off", "on"),
        ("synchronous_commit", "remote_apply", "remote_apply"),
    ],
)
def test_a_harmful_default_of_the_server_does_not_apply(postgres, setting, default, used):
    with closing(
        PostgresConnection(f"{postgres.url}?options=-c%20{setting}%3D{default}", 60)
    ) as connection:
        assert [(used,)] == connection.run(f"SHOW {setting}")


async def test_an_unreachable_server_fails_the_start_without_showing_the_password():
    with pytest.raises(StorageError, match=r"PostgreSQL at 127\.0\.0\.1/shop: ") as raised:
        await App(f"postgresql://ada:hunter2@127.0.0.1:{free_port()}/shop").start()

    assert "hunter2" not in str(raised.value)


# -- tables --------------------------------------------------------------------------------------


async def works(url, name, key="k"):
    app = App(url, name=name)
    task = app.task(double)
    async with app:
        return 42 == await (await task.options(key=key).submit(21)).result()


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1"])
async def test_any_name_fits_a_database_in_another_encoding(postgres, sql, name, encoding):
    sql(f"CREATE DATABASE {name} ENCODING {encoding} LOCALE 'C' TEMPLATE template0")

    assert await works(f"{postgres.url}?dbname={name}", "Shop.eu-" * 8, key="注文")


async def test_the_documented_privileges_are_enough(postgres, sql, name):
    owner, user = (postgres.url.replace("shop@", f"{name}{one}@") for one in "ab")
    sql(
        f"CREATE ROLE {name}a LOGIN; CREATE ROLE {name}b LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC"
    )
    with pytest.raises(ConfigError, match="GRANT USAGE, CREATE ON SCHEMA public"):
        await works(owner, name)

    sql(f"GRANT USAGE, CREATE ON SCHEMA public TO {name}a")
    assert await works(owner, name)

    sql(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {name}b")
    assert await works(user, name, key="other")

    sql(f"CREATE SCHEMA {name}b AUTHORIZATION {name}b")
    assert await works(user, f"{name}_own")


async def test_processes_that_start_together_create_the_tables_once(connect):
    databases = await asyncio.gather(*(connect() for _ in range(4)))

    assert [[None]] * 4 == [await one.apply([submit("a")], 20) for one in databases]


async def test_a_later_format_is_refused(connect, sql, name):
    await connect()
    sql(f"UPDATE cachegrid_{name}_numbers SET value = value + 1 WHERE name = 'format'")

    with pytest.raises(StorageMismatchError, match="newer version"):
        await connect()


async def test_a_report_creates_no_application(postgres):
    for _ in range(2):
        with pytest.raises(ConfigError, match="the database has no app named 'typo'"):
            await App(postgres.url, name="typo").report()


# -- the caller's transaction --------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_submit_commits_or_rolls_back_with_its_connection(postgres, name, is_async):
    app = App(postgres.url, name=name)
    task = app.task(double)

    async def call(function, *arguments, **options):
        result = function(*arguments, **options)
        return await result if is_async else result

    kind = psycopg.AsyncConnection if is_async else psycopg.Connection
    async with app, AsyncExitStack() as stack:
        connection = await call(kind.connect, postgres.url, row_factory=dict_row)
        stack.push_async_callback(call, connection.close)
        dropped = await task.options(connection=connection).submit(1)
        await call(connection.rollback)
        keyed = task.options(connection=connection, key="é")
        kept = await keyed.submit(2)
        with pytest.raises(KeyConflictError):
            await keyed.submit(3)

        assert 8 == await (await task.options(key="other").submit(4)).result()
        with pytest.raises(UnknownRunError):
            await kept.status()
        await call(connection.commit)

        assert 4 == await kept.result()
        with pytest.raises(UnknownRunError):
            await dropped.status()


def test_a_blocking_submit_joins_a_session_of_sqlalchemy(postgres, name):
    app = App(postgres.url, name=name)
    task = app.task(double)
    url = postgres.url.replace("postgresql", "postgresql+psycopg")
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    with SyncApp(app) as jobs, Session(engine) as session:
        runs = []
        for end in (session.rollback, session.commit):
            connection = session.connection().connection.driver_connection
            runs.append(jobs.submit(task.options(connection=connection), 21))
            end()

        assert 42 == runs[1].result(60)
        with pytest.raises(UnknownRunError):
            runs[0].status()


async def test_a_connection_that_cannot_take_the_run_is_refused(postgres, name):
    app, local = App(postgres.url, name=name), App("local://")
    task, local_task = app.task(double), local.task(double)

    with psycopg.connect(f"{postgres.url}?dbname=template1") as other:
        async with app, local:
            with pytest.raises(ConfigError, match="another database"):
                await task.options(connection=other).submit(1)
            with pytest.raises(ConfigError, match="connection= got str"):
                await task.options(connection=postgres.url).submit(1)
            with pytest.raises(ConfigError, match=r"connection= needs .* PostgreSQL"):
                await local_task.options(connection=other).submit(1)
            with pytest.raises(UsageError, match="only to submit"):
                await task.options(connection=other)(1)
        assert (1,) == other.execute("SELECT 1").fetchone()


async def test_a_connection_takes_a_cancelled_key_and_a_limit_in_time(postgres, name):
    app = App(postgres.url, name=name)
    task = app.task(double).options(key="k")
    async with app:
        await (await task.options(delay="1h").submit(1)).cancel()
        with psycopg.connect(postgres.url) as connection:
            run = await task.options(connection=connection, expires="1h").submit(2)

        assert 4 == await run.result(60)


async def test_a_worker_that_reconnects_keeps_its_runs(postgres, name):
    starts, go = [], asyncio.Event()

    async def export():
        starts.append(1)
        await go.wait()

    async def relay(reader, writer):
        async def copy(source, target):
            with suppress(OSError), closing(target):
                while data := await source.read(65536):
                    target.write(data)

        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", postgres.port)
        open_links.extend([writer, far_writer])
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    port, open_links = free_port(), []
    proxied = App(postgres.url.replace(str(postgres.port), str(port)), name=name)
    direct = App(postgres.url, name=name)
    task, _ = proxied.task(export), direct.task(export)
    proxy = await asyncio.start_server(relay, "127.0.0.1", port)
    async with proxied, direct:
        await direct.close()
        run = await task.submit()
        await until(lambda: starts, "the start")
        await direct.start()
        proxy.close()
        for link in open_links:
            link.close()

        async def is_missing():
            return len(await direct.workers()) == 1

        await until(is_missing, "the loss of its connections")
        await asyncio.sleep(1)
        proxy = await asyncio.start_server(relay, "127.0.0.1", port)
        go.set()
        await run.result(60)
    proxy.close()
    for link in open_links:
        link.close()

    assert [1] == starts


@pytest.mark.skipif(not shutil.which("pgbouncer"), reason="no pgbouncer on PATH")
@pytest.mark.parametrize("mode", ["transaction", "session"])
async def test_a_pooler_works_with_sessions_and_is_refused_without(postgres, name, sql, mode):
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        port, settings = free_port(), Path(folder, "settings")
        Path(folder).chmod(0o755)  # noqa: ASYNC240
        Path(folder, "users").write_text('"shop" ""\n')  # noqa: ASYNC240
        settings.write_text(  # noqa: ASYNC240
            f"[databases]\npostgres = host=127.0.0.1 port={postgres.port}\n[pgbouncer]\n"
            f"listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = trust\n"
            f"auth_file = {folder}/users\npool_mode = {mode}\n"
        )
        url = postgres.url.replace(str(postgres.port), str(port))
        pooler = await asyncio.create_subprocess_exec("pgbouncer", "-q", settings, user=USER)

        def listens():
            with suppress(psycopg.OperationalError):
                return sql("SELECT 1", url)

        try:
            await until(listens, "the pooler")
            if mode == "session":
                await works(url, name)
            else:
                with pytest.raises(ConfigError, match="PgBouncer in transaction mode"):
                    await works(url, name)
            assert [("on",)] == sql("SHOW enable_seqscan", url)
        finally:
            pooler.kill()
            await pooler.wait()
