"""`MemberBackend`: the `ClusterBackend` of a member's process. It belongs to that member's loop."""

from __future__ import annotations

from collections.abc import Coroutine
from contextlib import suppress
from random import Random
from typing import TypeVar

from msgspec.structs import replace

from cache.cluster.client.backend import ClusterBackend
from cache.cluster.client.connections import Connections, LoopConnections
from cache.cluster.client.copies import Copies
from cache.cluster.client.topic_counts import KnownCounts
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.net.messages import Done, Reply
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.replication.call_messages import FetchRoutes, Routes
from cache.cluster.replication.cells import Cells
from cache.cluster.replication.member_store import MemberStore
from cache.cluster.replication.operations import decode_result
from cache.cluster.replication.serving import CallServer
from cache.errors import CacheError, ClosedError, NoQuorumError, UnavailableError
from cache.runtime.clock import Clock
from cache.runtime.loop_guard import LoopGuard
from cache.runtime.waiters import TopicWaiters
from cache.store.addresses import DATABASE
from cache.store.operation import Operation
from cache.store.policies import Rules
from cache.store.rows import Totals
from cache.values.entries import UNKNOWN
from cache.values.keys import Key

R = TypeVar("R")


class MemberBackend(ClusterBackend):
    """Routes by the member's own table, and tells clients of it."""

    def __init__(
        self,
        config: ClusterConfig,
        member_store: MemberStore,
        placement: Placement,
        server: CallServer,
        rpc: RpcEndpoint,
        guard: LoopGuard,
        clock: Clock,
        rng: Random,
    ) -> None:
        super().__init__(config, clock, rng)
        assert rpc.address is not None, "the member listens"
        self._store = member_store.store
        self._placement = placement
        self._rpc = rpc
        self._guard = guard
        self._server = server
        self._is_prompt = self._has_strays = False
        self._lines = LoopConnections(rpc, (rpc.address, server.handlers))
        self._member_store = member_store
        self.copies: Copies = Copies(
            member_store.store, self._cells, config.limits.recent_bytes_max
        )
        self._waiters = TopicWaiters()
        self.known_counts = KnownCounts(self)
        placement.subscribe(self._on_table)
        rpc.register(FetchRoutes, self._on_fetch_routes)

    def __repr__(self) -> str:
        return f"member {self.name}"

    @property
    def name(self) -> str:
        """The id of the member."""
        return self._placement.member

    def _on_table(self, old: Table, new: Table) -> None:
        addresses, self._has_strays = new.addresses, new.has_strays
        routes = Routes(
            new.id,
            dict(addresses),
            [addresses.get(row.replicas[0]) if row.replicas else None for row in new.assignments],
            max(row.epoch for row in new.assignments),
            stores=new.stores,
        )
        self._use(routes)
        for address in old.addresses.values():
            if address not in addresses.values():
                self._rpc.disconnect(address)  # Calls that wait for it go to the next owner.
        self._waiters.wake_all()

    def _on_fetch_routes(self, message: FetchRoutes, peer: Peer) -> Reply:
        lease_state = self._placement.lease_state
        if lease_state.refusal is not None:
            raise NoQuorumError(lease_state.refusal)
        # A member that has left still names its successors.
        if self.routes is None or not (
            lease_state.is_serving(self.monotonic()) or self._placement.has_left
        ):
            raise UnavailableError("the member has no table yet")
        if message.known == self.routes.table_id:
            return Done()
        return replace(self.routes, policies=self._store.files.settings.stated_policies)

    async def lines(self) -> Connections:
        """Return the connections of the member's loop."""
        self._check()
        if (refusal := self._placement.lease_state.refusal) is not None:
            raise NoQuorumError(refusal)
        return self._lines

    def begin(self, steps: Coroutine[object, None, object]) -> object:
        """Return `steps.send(None)`. In that step, an operation that needs no other member does not wait.

        Otherwise each lets the loop turn. So whoever calls this has to bound their own work.
        """
        self._is_prompt = True
        try:
            return steps.send(None)
        finally:
            self._is_prompt = False

    async def run(self, operation: Operation[R]) -> R:
        """Run an operation once; see `Backend.run`."""
        if self._is_prompt and not operation.is_wide:
            self._check()
            if (result := self._server.run_at_once(operation, self._caller)) is not None:
                return decode_result(operation, result)
        return await super().run(operation)

    def _check(self) -> None:
        self._guard.check()
        if self.is_closed:
            raise ClosedError("the node was closed; start a new one")

    async def _find_routes(self, lines: Connections, hint: Address | None, deadline: float) -> None:
        self._check()
        if (refusal := self._placement.lease_state.refusal) is not None:
            raise NoQuorumError(refusal)

    async def _wait_for_routes(self, seconds: float) -> None:
        await self._waiters.wait(b"", seconds)

    def _cells(self) -> Cells | None:
        self._store.check()
        return self._member_store.cells if self._member_store.is_whole else None

    def rules(self, name: str) -> Rules:
        """Return the policy of a map."""
        return self._store.files.settings.rules(name)

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return the value of a key that this member owns or has a copy of, or `UNKNOWN`."""
        self._check()
        return (
            UNKNOWN
            if self._has_strays and name.startswith(DATABASE)
            else self.copies.peek(name, key)
        )

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        self._check()
        if self._has_strays and name.startswith(DATABASE):
            return [UNKNOWN] * len(keys)
        return self.copies.peek_many(name, keys)

    def totals_here(self, name: str) -> Totals:
        """Return the totals of a map on this member, backups included."""
        return self.copies.totals(name)

    def send(self, operation: Operation[R]) -> None:
        """Run an operation in a task."""
        with suppress(CacheError):
            self._check()
            self.tasks.spawn(self.run(operation), "cache.send")

    async def close(self) -> None:
        """Refuse further calls, and cancel loads."""
        self.is_closed = True
        self._waiters.wake_all()
        await self.tasks.cancel()
