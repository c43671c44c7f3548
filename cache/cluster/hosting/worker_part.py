"""`WorkerPart`: a worker, which asks the member of its host for what only a member knows."""

from __future__ import annotations

import time
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, get_args

import msgspec

from cache.cluster.client.messages import Inspect, Inspected
from cache.cluster.client.remote_member import DRAIN_TIMEOUT, unpack
from cache.cluster.config.siblings import Siblings
from cache.cluster.events import ClusterEvent, ClusterEvents
from cache.cluster.hosting.files import Card
from cache.cluster.hosting.host_member import PREFIX, Stamped
from cache.cluster.hosting.member_link import MemberLink
from cache.cluster.hosting.shared_part import SharedPart
from cache.cluster.ids import Address, MemberId, member_name
from cache.cluster.membership.join_messages import ReviewJoins
from cache.cluster.membership.join_requests import JoinRequest
from cache.cluster.membership.members import Member
from cache.cluster.monitoring.inspection import NodeStats
from cache.cluster.net.messages import Request
from cache.cluster.placement.messages import Forget
from cache.cluster.placement.table import Table
from cache.cluster.replication.healing import MergeReport
from cache.consistent.earlier_log import claim_raft_log
from cache.errors import (
    CacheError,
    ClosedError,
    ConfigError,
    ConnectionLostError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.features.drivers import drive, sleep
from cache.runtime.threads import running_loop

if TYPE_CHECKING:
    from cache.cluster.hosting.worker import HostWorker
    from cache.cluster.monitoring.observer import Observer

R = TypeVar("R")

POLL_INTERVAL: Final = 0.1
"""Seconds between two requests for events, and between two attempts while the member restarts."""

EVENT_TYPES: Final = {kind.__name__: kind for kind in get_args(ClusterEvent)}

# ruff: noqa: D102  (`Node` documents the methods)
# Any: MessagePack values, in this whole module.


class WorkerPart(SharedPart[MemberLink]):
    """The member of this host, as one of its workers sees it. Reports wait while it restarts."""

    def __init__(self, worker: HostWorker) -> None:
        super().__init__(worker)
        self._worker = worker

    def __repr__(self) -> str:
        return f"of {self._worker.member!r}{' closed' * self._worker.is_closed}"

    def _card(self) -> Card:
        self._require_open()
        return drive(self._worker.member.reach())

    @property
    def name(self) -> str:
        return member_name(self.id)

    @property
    def id(self) -> MemberId:
        return self._card().member

    @property
    def address(self) -> Address:
        return self._card().address

    @property
    def resp_address(self) -> Address | None:
        return self._card().resp_address

    @property
    def http_address(self) -> Address | None:
        return self._card().http_address

    async def abort(self) -> None:
        await self._worker.close(flushes=False)

    @property
    def work_link(self) -> MemberLink:
        return self._groups_here()

    def _new_groups(self) -> MemberLink:
        return MemberLink(self.config, self._worker.request, check=self._check_log)

    def _check_log(self) -> None:
        config = self.config
        if isinstance(siblings := config.discovery, Siblings):
            card = self._card()
            name = member_name(card.member)
            claim_raft_log(siblings, config.data_dir, config.peers, name, has_vote=card.votes)

    # -- what the member knows -----------------------------------------------------------------

    async def _send(self, request: Request, address: Address | None = None) -> Any:
        reply = await self._worker.request(address, request, self.config.operation_timeout)
        if not isinstance(reply, Inspected):
            raise RemoteProtocolError(f"{type(reply).__name__} is no response to {request!r}")
        return unpack(reply.result)

    def inspect(self, what: str) -> Any:
        deadline = time.monotonic() + self.config.operation_timeout
        while True:
            self._require_open()
            try:
                return drive(self._send(Inspect(what)))
            except (ClosedError, ConnectionLostError, UnavailableError):
                if time.monotonic() > deadline:
                    raise
            time.sleep(POLL_INTERVAL)

    def _report(self, name: str, kind: type[R]) -> R:
        return msgspec.msgpack.decode(self.inspect(PREFIX + name), type=kind)

    def members(self) -> list[Member]:
        return self._report("members", list[Member])

    def partition_table(self) -> Table:
        return self._report("partition_table", Table)

    def stats(self) -> NodeStats:
        return self._report("stats", NodeStats)

    def merge_reports(self) -> list[MergeReport]:
        return self._report("merge_reports", list[MergeReport])

    def events(self, queue_max: int) -> ClusterEvents:
        reader = super().events(queue_max)
        if running_loop() is not None:
            following = self._follow(weakref.ref(reader), time.time_ns())
            self._worker.backend.tasks.spawn(following, "cache.events")
        return reader

    async def _follow(self, reader: weakref.ref[ClusterEvents], after: int) -> None:
        while reader() is not None:
            with suppress(CacheError):  # The member is restarting.
                packed = await self._send(Inspect(f"{PREFIX}events:{after}"))
                for stamp, kind, fields in msgspec.msgpack.decode(packed, type=list[Stamped]):
                    after = stamp
                    _push(reader(), msgspec.msgpack.decode(fields, type=EVENT_TYPES[kind]))
            await sleep(POLL_INTERVAL)

    def observer(self) -> Observer:
        from cache.cluster.monitoring.observer import Observer  # noqa: PLC0415  rarely used

        return Observer(
            lambda member, what: self._send(Inspect(what), member), lambda: [self.address]
        )

    async def forget(self, address: str, *, keep_entries: bool) -> None:
        await self._worker.request(None, Forget(Address(address), keep_entries), DRAIN_TIMEOUT)

    async def pending(self) -> list[JoinRequest]:
        return msgspec.convert(await self._review("pending"), list[JoinRequest])

    async def approve(self, name: str) -> bool:
        return bool(await self._review("approve", name))

    async def reject(self, name: str) -> bool:
        return bool(await self._review("reject", name))

    async def _review(self, action: Literal["pending", "approve", "reject"], name: str = "") -> Any:
        if self.config.admit != "ask":
            raise ConfigError('admit="all": nodes join without approval; set admit="ask" on all')
        return await self._send(ReviewJoins(action, name))


def _push(reader: ClusterEvents | None, event: ClusterEvent) -> None:
    if reader is not None:
        reader.push(event)
