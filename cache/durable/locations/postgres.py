"""`InPostgres`: the `Location` of a `postgresql://` URL."""

from __future__ import annotations

import os
import re
import secrets
import socket
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import psycopg

from cache.cluster.membership.discovery.etcd import EtcdPeers
from cache.database.base import Database, Location
from cache.database.config import AppConfig
from cache.database.postgres.connection import PostgresConnection, describe, failure
from cache.database.postgres.database import PostgresDatabase
from cache.database.postgres.layout import TableNames, has_old_tables, open_layout
from cache.database.postgres.leases import read_folder
from cache.database.postgres.session import PostgresTarget
from cache.database.postgres.watch import require_keeper
from cache.errors import ConfigError
from cache.runtime.clock import SystemClock
from cache.runtime.threads import DaemonThreads, in_thread

STALLS_PER_TIMEOUT: Final = 4
"""A process may be silent inside a transaction for this part of `operation_timeout`, so others succeed."""


@dataclass(frozen=True, slots=True)
class InPostgres(Location):
    """Tables of a PostgreSQL database."""

    url: str = field(repr=False)
    name: str
    etcd: EtcdPeers | None

    @classmethod
    def of(cls, url: str, name: str | None, keeper: str | EtcdPeers | None) -> InPostgres:
        """Return the location for the arguments of `App`, or raise `ConfigError`."""
        describe(url)
        if isinstance(keeper, str) and re.fullmatch(r"etcd://([^,/@]+:\d+,)*[^,/@]+:\d+/?", keeper):
            servers = keeper.removeprefix("etcd://").split(",")
            keeper = EtcdPeers(endpoints=tuple(f"http://{server}" for server in servers))
        if not isinstance(keeper, EtcdPeers | None):
            raise ConfigError(
                "keeper: write etcd://HOST:PORT,HOST:PORT, or pass EtcdPeers for TLS or a password"
            )
        return cls(url, name or "app", keeper)

    async def open(
        self, config: AppConfig, *, is_worker: bool, may_create: bool = True
    ) -> Database:
        """See `Location.open`."""
        timeout = config.operation_timeout
        layout, is_old = await in_thread(
            lambda: self._prepare(timeout, is_worker=is_worker, may_create=may_create),
            pool=DaemonThreads("postgres"),
        )
        database = PostgresDatabase(
            SystemClock(),
            f"{socket.gethostname()}:{os.getpid()}",
            secrets.randbits(128),
            target=PostgresTarget(self.url, layout, timeout / STALLS_PER_TIMEOUT),
            etcd=self.etcd,
            timeout=timeout,
        )
        try:
            if is_old:
                from cache.upgrades.jobs.postgres import take_over  # noqa: PLC0415  # seldom needed

                etcd = None if self.etcd is None else partial(read_folder, self.etcd)
                await take_over(database, self.url, self.name, etcd)
        except BaseException:
            await database.close()
            raise
        return database

    def describe(self) -> str:
        """See `Location.describe`."""
        return f"{describe(self.url)} (app {self.name!r})"

    def identity(self) -> str:
        """See `Location.identity`."""
        return f"{self.url} {self.name}"

    def _prepare(
        self, timeout: float, *, is_worker: bool, may_create: bool
    ) -> tuple[TableNames, bool]:
        try:
            with closing(PostgresConnection(self.url, timeout)) as connection:
                is_old = has_old_tables(connection, self.name)
                layout = open_layout(connection, self.name, may_create=may_create or is_old)
                if is_worker:
                    require_keeper(connection, layout, "etcd" if self.etcd else "postgresql")
                return layout, is_old
        except psycopg.Error as error:
            raise failure(self.url, error) from error
