"""Moves the rows of format 1 in PostgreSQL into the present tables, and keeps release 0.1 out afterwards.

    cachegrid_apps     (app, format, secret, keeper); release 0.1 refuses to start unless the format is 1
    cachegrid_members  (app, member, heartbeat, expires), unless the keeper is etcd
    cachegrid_shards   (app, shard, token, …); a write or a claim needs the row of its shard
    cachegrid_records  (app, shard, key_hash, key, value)

The migration is under way while an application has the row of shard -1, which keeps its highest token.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from typing import Any, Final

import msgspec
import psycopg

from cache.database.base import Database
from cache.database.postgres.connection import PostgresConnection, failure
from cache.errors import ConfigError
from cache.runtime.threads import in_thread
from cache.upgrades.jobs import convert
from cache.upgrades.jobs.records import SHARD_COUNT

# Any: the values of columns, in this whole module.

ReadFolder = Callable[[str], Awaitable[list[bytes]]]
"""Returns the values in a folder of etcd."""

TIMEOUT: Final = 120.0
"""Seconds for one statement. It may wait for another process that reads all records."""

_APP: Final = """
    SELECT secret, keeper, format FROM cachegrid_apps
    WHERE app = ? AND EXISTS (SELECT FROM cachegrid_shards WHERE app = ?)
"""
_HEARTBEATS: Final = "SELECT heartbeat FROM cachegrid_members WHERE app = ? AND expires > now()"
_BACKENDS: Final = "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
_LOCK: Final = "SELECT FROM cachegrid_apps WHERE app = ? FOR UPDATE"
_FENCE: Final = (
    "UPDATE cachegrid_apps SET format = 2 WHERE app = ?",
    "SELECT FROM cachegrid_shards WHERE app = ? ORDER BY shard FOR UPDATE",
    (
        "INSERT INTO cachegrid_shards (app, shard, token) SELECT app, -1, max(token) FROM cachegrid_shards"
        " WHERE app = ? GROUP BY app ON CONFLICT DO NOTHING"
    ),
    "DELETE FROM cachegrid_shards WHERE app = ? AND shard >= 0",
)
_HIGHEST: Final = "SELECT token FROM cachegrid_shards WHERE app = ?"
_RECORDS: Final = "SELECT key, value FROM cachegrid_records WHERE app = ? AND shard = ?"
_REMOVE: Final = (
    "DELETE FROM cachegrid_shards WHERE app = ?",
    "DELETE FROM cachegrid_records WHERE app = ?",
    "DELETE FROM cachegrid_members WHERE app = ?",
)


async def take_over(database: Database, url: str, name: str, etcd: ReadFolder | None) -> None:
    """Import the old rows of an application if it has any, and delete them. The old tables must exist.

    Raises:
        ConfigError: processes of release 0.1 are running, or etcd kept them and `etcd` is None.
        StorageError: the old rows cannot be read.
    """
    if not (found := await in_thread(_run, url, name, _APP)):
        return
    ((secret, keeper, version),) = found
    own = sha256(secret.encode()).hexdigest()[:16]
    if version == 1:
        if keeper == "etcd":
            heartbeats = await _heartbeats_in(etcd, name, own)
        else:
            heartbeats = [one for (one,) in await in_thread(_run, url, name, _HEARTBEATS)]
        _refuse_older_processes(name, heartbeats, await in_thread(_run, url, name, _BACKENDS))
    await convert.reserve(database, convert.move_of(own))
    token, records = await in_thread(_fence_and_read, url, name)
    if token is not None:  # Otherwise another process has completed the migration.
        await convert.take_over(database, [records], token, own)
        await in_thread(_run, url, name, _LOCK, *_REMOVE)


async def _heartbeats_in(etcd: ReadFolder | None, name: str, own: str) -> list[bytes]:
    if etcd is None:
        raise ConfigError(
            f"the keeper of {name!r} was etcd, which shows if workers of cachegrid 0.1 are running; pass the"
            " same keeper= at the first start of this release"
        )
    return await etcd(f"work/{name}-{own}")


def _refuse_older_processes(name: str, heartbeats: list[bytes], backends: list[Any]) -> None:
    """A heartbeat is an offer, a server process, the start of the server, and a second server process."""
    living = {pid for (pid,) in backends}
    if count := sum(not living.isdisjoint(msgspec.msgpack.decode(one)[1::2]) for one in heartbeats):
        raise ConfigError(
            f"{count} processes of cachegrid 0.1 use the app {name!r} in this database, and this release"
            " stores work in another format; stop them all, and start this process again"
        )


def _fence_and_read(url: str, name: str) -> tuple[int | None, dict[bytes, bytes]]:
    """Return the highest token and all records. The lock keeps out the removal by another process."""
    records: dict[bytes, bytes] = {}
    with _transaction(url) as connection:
        for statement in _FENCE:
            connection.send(statement, (name,))
        found = connection.run(_HIGHEST, (name,))
        for shard in range(SHARD_COUNT):
            records.update(connection.run(_RECORDS, (name, shard)))
    return found[0][0] if found else None, records


def _run(url: str, name: str, *statements: str) -> list[Any]:
    """Run statements in one transaction, and return the rows of the last."""
    with _transaction(url) as connection:
        return [connection.run(one, (name,) * one.count("?")) for one in statements][-1]


@contextmanager
def _transaction(url: str) -> Iterator[PostgresConnection]:
    try:
        with closing(PostgresConnection(url, TIMEOUT)) as connection:
            connection.send("BEGIN ISOLATION LEVEL READ COMMITTED")
            yield connection
            connection.run("COMMIT")
    except psycopg.Error as error:
        raise failure(url, error) from error
