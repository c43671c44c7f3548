"""`PostgresStore`: grants and records in PostgreSQL, and the living members in a `Roster`.

A member is gone when its roster no longer lists it, or as soon as the server has lost both its connections.
A member counts only after it was seen connected to this database, because a copy of the database has the
same secret, and so the same folder in etcd.
"""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from hashlib import sha256
from typing import Final

import msgspec

from cache.clock import Clock
from cache.cluster.discovery.etcd import EtcdPeers
from cache.durable.claiming import ClaimingStore, View
from cache.durable.config import AppConfig
from cache.durable.grants import Claim, Grant
from cache.durable.placement import Offer
from cache.durable.postgres import statements
from cache.durable.postgres.connection import Database
from cache.durable.postgres.rosters import EtcdRoster, Roster, TableRoster
from cache.durable.store import SHARD_COUNT, Contents, ShardWrite
from cache.errors import ConfigError, StorageError, StorageMismatchError

POLL_INTERVAL: Final = 0.25
"""Seconds between two looks. A death is noticed within this time."""

SHARDS_PER_READ: Final = 16
"""Shards that one statement reads. The event loop sorts its rows into shards without a pause."""


class _Heartbeat(msgspec.Struct, frozen=True, array_like=True):
    offer: Offer
    backend: int
    """The id of the server process that has the member's connection."""
    server_started: float
    """Distinguishes the loss of one connection from a restart of the server, which all members survive."""
    writing_backend: int = 0
    """The server process of the writing connection. It keeps a member alive while `backend` changes."""


_HEARTBEATS: Final = msgspec.msgpack.Decoder(_Heartbeat)


class PostgresStore(ClaimingStore):
    """A `Store` for the application `name`. It keeps two connections, and a third one while it reads."""

    def __init__(self, url: str, name: str, member: str, config: AppConfig, clock: Clock) -> None:
        ttl = config.session_ttl
        super().__init__(member, clock=clock, interval=min(POLL_INTERVAL, ttl / 5), lease=ttl)
        self._url = url
        self._config = config
        self._app = {"app": name}
        # A slow write must not delay the heartbeat, whose connection must be replaced within the lease.
        self._ownership = Database(url, ttl / 2)
        self._writing = Database(url, config.operation_timeout)
        self._roster: Roster = TableRoster(self._ownership, name, member, ttl)
        self._numbers = itertools.count(1)

    async def prepare(self, etcd: EtcdPeers | None, *, may_create: bool) -> tuple[str, str]:
        """Create the tables if needed; return the members' secret and the server's IP address.

        Raises:
            ConfigError: the application is missing and must not be created, or has another keeper.
            StorageError: the database cannot be used.
        """
        run, name, keeper = self._writing.run, self._app["app"], "etcd" if etcd else "postgresql"
        has_tables = (await run(statements.HAS_TABLES))[0][0]
        if may_create:
            if not has_tables:
                await run(statements.CREATE_TABLES)
            new = {"format": statements.FORMAT, "secret": secrets.token_hex(32), "keeper": keeper}
            await run(statements.ADD_APP, self._app | new | {"shard_count": SHARD_COUNT})
        rows = await run(statements.READ_APP, self._app) if has_tables or may_create else []
        if not rows:
            raise ConfigError(
                f"the database has no app named {name!r}; use the workers' URL and name, which"
                " `cache runs` takes from --app MODULE:NAME"
            )
        ((version, secret, stored_keeper),) = rows
        if version != statements.FORMAT:
            raise StorageMismatchError(
                f"the tables of {name!r} need a newer version of this library"
            )
        # Members with different rosters would take each other's shards.
        if stored_keeper != keeper:
            raise ConfigError(
                f"the keeper of {name!r} is {stored_keeper}, not {keeper}. To change it, stop all workers and"
                f" set the column keeper of cachegrid_apps to '{keeper}'"
            )
        if etcd is not None:  # Applications of one name in several databases may share one etcd.
            folder = f"work/{name}-{sha256(secret.encode()).hexdigest()[:16]}"
            self._roster = EtcdRoster(etcd, folder, self._member, self._config.session_ttl)
        return secret, self._writing.server_address

    # -- ownership -------------------------------------------------------------------------------

    async def _observe(self, offer: Offer) -> View:
        # The members come after the grants. Otherwise an owner that joined in between would seem dead.
        grants = await self._grants(self._ownership)
        ((backend, started, backends),) = await self._ownership.run(statements.READ_BACKENDS, {})
        listed = await self._roster.beat(
            msgspec.msgpack.encode(_Heartbeat(offer, backend, started, self._writing.backend))
        )
        members = {}
        for member, encoded in listed.items():
            with suppress(msgspec.DecodeError):
                beat = _HEARTBEATS.decode(encoded)
                if beat.server_started == started:
                    is_alive = beat.backend in backends or beat.writing_backend in backends
                else:  # It has yet to reconnect after a restart, or it uses a copy of the database.
                    is_alive = member in self.members()
                if is_alive:
                    members[member] = beat.offer
        return View(grants, members)

    async def _grants(self, database: Database) -> dict[int, Grant]:
        rows = await database.run(statements.READ_GRANTS, self._app)
        return {shard: Grant(token, member) for shard, token, member in rows}

    async def has_members(self) -> bool:
        """See `Keeper.has_members`."""
        return bool(await self._roster.count())

    async def _claim(self, claims: Sequence[Claim]) -> None:
        values = {
            "shards": [shard for shard, _, _ in claims],
            "seen": [seen for _, seen, _ in claims],
            "tokens": [grant.token for _, _, grant in claims],
            "members": [grant.member for _, _, grant in claims],
        }
        await self._ownership.run(statements.CLAIM, self._app | values)

    async def _release(self) -> None:
        async with AsyncExitStack() as steps:
            steps.push_async_callback(self._ownership.close)
            steps.push_async_callback(self._writing.close)
            if self._has_joined:
                self._has_joined = False
                with suppress(StorageError):
                    await self._roster.withdraw()

    # -- records ---------------------------------------------------------------------------------

    async def _write(self, writes: Sequence[ShardWrite]) -> Collection[int]:
        values = {
            "number": next(self._numbers),
            "shards": [write.shard for write in writes],
            "tokens": [write.token for write in writes],
            "places": [write.shard for write in writes for _ in write.changes],
            "keys": [key for write in writes for key in write.changes],
            "values": [value for write in writes for value in write.changes.values()],
        }
        size = sum(
            len(key) + len(value or b"") for write in writes for key, value in write.changes.items()
        )
        valid = set(await self._writing.run(statements.WRITE, self._app | values, size_bytes=size))
        return [shard for shard, token, _ in writes if (shard, token) not in valid]

    async def _load(self, shards: Collection[int]) -> tuple[Mapping[int, Grant], Contents]:
        database = Database(self._url, self._config.operation_timeout)
        contents: Contents = {shard: {} for shard in shards}
        try:
            for start in range(0, len(contents), SHARDS_PER_READ):
                values = {"shards": list(contents)[start : start + SHARDS_PER_READ]}
                for shard, key, value in await database.run(
                    statements.READ_RECORDS, self._app | values, is_long=True
                ):
                    contents[shard][key] = value
            return await self._grants(database), contents
        finally:
            await database.close()
