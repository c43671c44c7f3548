"""`HostWorker`: a process's way into a cluster through its host's member."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

from cache.backends.maps import statement_of
from cache.cluster.client.maps import ClusterMaps
from cache.cluster.client.remote_backend import ClientBackend
from cache.cluster.config import ClusterConfig
from cache.cluster.hosting.opening import MakeNode, SharedOpening
from cache.cluster.hosting.settings import check_quorums
from cache.cluster.hosting.supervisor import MemberSupervisor
from cache.cluster.ids import Address
from cache.cluster.net.messages import Reply, Request
from cache.cluster.net.names import is_name
from cache.errors import NoQuorumError
from cache.features.drivers import sleep
from cache.runtime.asyncio_cleanup import anyio_shield
from cache.runtime.outages import STORE, Outages
from cache.store.shards import BusyError

SEAT_INTERVAL: Final = 0.005


class HostWorker(SharedOpening):
    """One opening of an application's cluster, with this process's databases and processors.

    The host's first member starts when a server loads the application, at the first call, or at `start`.
    Any thread and any event loop may use it.

    Raises:
        ConfigError: the hosts in `peers` could never meet a quorum.
    """

    def __init__(self, config: ClusterConfig, make_node: MakeNode) -> None:
        check_quorums(config)
        super().__init__(config, make_node)
        self.member = MemberSupervisor(config)
        self.backend = ClientBackend(
            config.with_changes(discovery=None),
            place=self.member.files.place,
            statement=statement_of(config, time.time()),
            on_unreachable=lambda _: self.member.revive(),
            on_first_run=self._enter,
        )
        self.maps = ClusterMaps(self.backend, config)
        self._outages = Outages(config.operation_timeout)
        self.member.resume()

    @property
    def is_closed(self) -> bool:
        """Whether it refuses calls."""
        return self.backend.is_closed

    async def _enter(self) -> None:
        """Reach the member, and start what the settings ask for. This precedes each process's first call."""
        card, backend = await self.member.reach(), self.backend
        # Other hosts stand in for a member that hangs. Their names would cost each worker a lookup.
        others = (peer for peer in self.config.peers if not is_name(peer))
        backend.config = backend.config.with_changes(peers=(card.local, *others))
        backend.aliases[card.address] = card.local
        await self._take_seat()
        self._set_up()
        await self.maps.begin_flushing()

    async def _take_seat(self) -> None:
        began_at = self.backend.monotonic()
        while True:
            try:
                self.backend.take_seat()
            except BusyError as error:
                reason, patience = str(error), max(self.config.operation_timeout, error.patience)
            else:
                return self._outages.parts.clear()
            now = self.backend.monotonic()
            self._outages.give_up_if_due(
                STORE, reason, began_at=began_at, patience=patience, now=now
            )
            await sleep(SEAT_INTERVAL)

    async def start(self) -> None:
        """Start the member unless it runs, and wait until it serves. See `MemberSupervisor.reach`."""
        self.require_open()
        await self.member.reach(until_serving=True)
        with suppress(NoQuorumError):  # The application lives without a quorum.
            await self.backend.connect(self.config.join_timeout)
        await self.maps.start()

    async def request(self, address: Address | None, message: Request, timeout: float) -> Reply:
        """Send a request once, to a member or with None to that of this host."""
        await self.backend.lines()
        address = address or (await self.member.reach()).local
        return await self.backend.request(address, message, timeout=timeout)

    async def reach(self) -> None:
        """Reach the member, as a call does first."""
        await self.backend.lines()

    def reopen(self) -> None:
        """Accept calls again after `close`."""
        self.backend.reopen()

    async def close(self, *, flushes: bool = True) -> None:
        """Flush queued writes if their databases take them, and disconnect. The member stays. Idempotent."""
        with anyio_shield():
            try:
                await self._release_part()
                await self.maps.close(flushes=flushes and self.member.card is not None)
            finally:
                self.member.close()
                await self.backend.close()
