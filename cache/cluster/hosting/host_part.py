"""`HostPart`: siblings without `peers`. The host is the only member."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any, NoReturn

from cache.cluster.hosting.shared_part import SharedPart
from cache.cluster.ids import GENERATION_SEPARATOR, Address, MemberId
from cache.errors import ConfigError
from cache.features.drivers import drive
from cache.store.folder import Life
from cache.store.header import LIFE
from cache.store.stating import AT, ReadSettings

if TYPE_CHECKING:
    from cache.cluster.hosting.host import Host
    from cache.cluster.membership.join_requests import JoinRequest
    from cache.cluster.membership.members import Member
    from cache.cluster.monitoring.inspection import NodeStats
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.placement.table import Table
    from cache.cluster.replication.healing import MergeReport
    from cache.consistent.host_log import HostLog

# ruff: noqa: D102  (`Node` documents the methods)
# ruff: noqa: PLC0415  (most programs want only maps, and need none of a cluster's modules)


class HostPart(SharedPart["HostLog"]):
    """One host as a cluster of one member, which owns every partition and never splits."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._host = host

    def __repr__(self) -> str:
        return f"of {self._host.app} on one host{' closed' * self._host.is_closed}"

    @property
    def name(self) -> str:
        return self.config.name or socket.gethostname()

    @property
    def id(self) -> MemberId:
        life = self._life().header.numbers[LIFE]
        return MemberId(f"{self.name}{GENERATION_SEPARATOR}{life:016x}")

    @property
    def address(self) -> Address:
        return Address("local")

    @property
    def resp_address(self) -> Address | None:
        card = self._host.ports and self._host.ports.card
        return card.resp_address if card else None

    @property
    def http_address(self) -> Address | None:
        card = self._host.ports and self._host.ports.card
        return card.http_address if card else None

    def _life(self) -> Life:
        """Open the store, or raise what a call would."""
        backend = self._host.backend
        drive(backend.run(ReadSettings(AT)))
        assert backend.store.files.life is not None, "a host's store has files"
        return backend.store.files.life

    async def abort(self) -> None:
        try:
            await self._host.leave()
        finally:
            await self.close()

    @property
    def work_link(self) -> NoReturn:
        raise ConfigError("one host has no Raft group for jobs; pass its node to `App`")

    def _new_groups(self) -> HostLog:
        from cache.consistent.host_log import HostLog

        self._life()  # It makes the folder, and refuses to run beside members with `peers`.
        place = self._host.backend.store.place
        assert place is not None, "a host's store has files"
        return HostLog(self.config, place.meeting.parent)

    def members(self) -> list[Member]:
        from cache.cluster.membership.members import Member

        config = self.config
        return [
            Member(
                id=self.id,
                address=self.address,
                host=config.host,
                zone=config.zone,
                tags=dict(config.tags),
                votes=False,
            )
        ]

    async def forget(self, address: str, *, keep_entries: bool) -> None:
        raise ConfigError(f"{address} cannot be forgotten: a host without `peers` waits for nobody")

    async def pending(self) -> list[JoinRequest]:
        _no_admission()

    async def approve(self, name: str) -> bool:
        _no_admission()

    async def reject(self, name: str) -> bool:
        _no_admission()

    def partition_table(self) -> Table:
        from cache.cluster.placement.table import NONCE_BITS, Assignment, MemberEntry, Table

        host = self.id
        rows = (Assignment(1, (host,), ()),) * self.config.partition_count
        return Table(1 << NONCE_BITS, host, (MemberEntry(host, host, self.address),), rows)

    def merge_reports(self) -> list[MergeReport]:
        self._require_open()
        return []

    def stats(self) -> NodeStats:
        from cache.cluster.monitoring.inspection import NodeStats

        status, table = self.inspect("status"), self.partition_table()
        return NodeStats(
            name=self.name,
            address=self.address,
            uptime=status["uptime"],
            members=1,
            table_version=table.version,
            table_id=str(table.id),
            coordinator=table.coordinator,
            owned=len(table.assignments),
            backups=0,
            under_replicated=0,
            migrating=0,
            unsettled=0,
            orphans=0,
            entries=status["entries"],
            bytes=status["bytes"],
            readings=self.inspect("stats"),
        )

    def observer(self) -> Observer:
        from cache.cluster.hosting.host_status import observer_of

        return observer_of(self._host)

    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        from cache.cluster.hosting.host_status import HostReporter

        return HostReporter(self._host).report(what)


def _no_admission() -> NoReturn:
    raise ConfigError(
        'siblings without peers= are one host, which nobody joins; admit="ask" is for `cache node`'
    )
