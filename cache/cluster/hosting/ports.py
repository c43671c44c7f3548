"""`Ports`: the HTTP port and the Redis port of a member."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, cast

from cache.cluster.ids import Address, parse_address
from cache.errors import ClosedError, ConfigError

if TYPE_CHECKING:
    from cache.backends.maps import Maps
    from cache.cluster.client.member_backend import MemberBackend
    from cache.cluster.hosting.admission import AdmissionGate
    from cache.cluster.hosting.work_link import WorkLink
    from cache.cluster.monitoring.inspection import Inspection
    from cache.cluster.monitoring.member_status import Monitoring
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.net.backlog import Backlog
    from cache.ports.http.server import HttpPort
    from cache.ports.redis.client import Shared
    from cache.ports.redis.server import RespServer
    from cache.runtime.clock import Clock
    from cache.runtime.metrics import Metrics
    from cache.store.store import Store

# ruff: noqa: PLC0415  (most members have neither port, and aiohttp takes long to load)


class Ports:
    """Opens the ports that the settings name. Both methods raise `OSError` if an address cannot be bound."""

    def __init__(
        self,
        *,
        maps: Maps,
        store: Store,
        clock: Clock,
        metrics: Metrics,
        backlog: Backlog,
        inspection: Inspection,
        monitoring: Monitoring,
        observer: Callable[[], Observer],
        work_link: WorkLink,
        gate: AdmissionGate | None,
    ) -> None:
        self._config = maps.config
        self._maps = maps
        self._store = store
        self._clock = clock
        self._metrics = metrics
        self._backlog = backlog
        self._inspection = inspection
        self._monitoring = monitoring
        self._observer = observer
        self._work_link = work_link
        self._gate = gate
        self._http: HttpPort | None = None
        self._resp: RespServer | None = None
        self._has_joined = False
        self.http_address: Address | None = None
        self.resp_address: Address | None = None
        metrics.gauge("http.port", lambda: _port_of(self.http_address))
        metrics.gauge("resp.port", lambda: _port_of(self.resp_address))

    async def open_http(self) -> None:
        """Serve the probes, the metrics and the dashboard. Call it before the join."""
        config = self._config
        if config.http_bind is None:
            return
        from cache.cluster.monitoring.prometheus import exposition
        from cache.ports.http.dashboard import Dashboard
        from cache.ports.http.server import HttpPort

        async def metrics() -> str:
            return exposition([self._monitoring.readings()])

        observer = self._observer()
        pages = Dashboard(
            config.cluster_name,
            observer,
            self._review,
            lambda: self._work_link.board,
            lambda name, key: self._maps.map(name).delete(key),
        )
        self._http = HttpPort(
            token=config.http_token,
            why_unready=self._why_unready,
            metrics=metrics,
            reads=pages.reads,
            changes=pages.changes,
        )
        self.http_address = await self._http.start(config.http_bind)
        self._monitoring.stopwatch.start(math.inf)

    async def open_resp(self) -> None:
        """Serve Redis clients. Call it once the member serves."""
        if self._config.resp_bind is not None:
            from cache.ports.redis.server import RespServer

            self._resp = RespServer(self.resp_state())
            self.resp_address = await self._resp.start(self._config.resp_bind)
        self._has_joined = True

    def resp_state(self) -> Shared:
        """Return what the Redis clients of this member share."""
        from cache.ports.redis.client import Shared
        from cache.ports.redis.keyspace import Keyspace
        from cache.ports.redis.topics import Topics

        store = self._store
        return Shared(
            config=self._config,
            clock=self._clock,
            metrics=self._metrics,
            keyspace=Keyspace(
                self._maps,
                self._maps.map,
                lambda: store.files.settings.limit,
                is_replicated=True,
                begin=cast("MemberBackend", self._maps.backend).begin,
            ),
            stats=self._inspection.stats,
            topics=Topics(self._maps.backend),
            backlog=self._backlog,
        )

    def _why_unready(self) -> str | None:
        inspection = self._inspection
        if not self._has_joined:
            return f"not ready: {inspection.refusal() or 'the member is starting'}"
        return (why := inspection.why_no_traffic()) and f"not ready: {why}"

    async def _review(self, action: str, name: str) -> object:
        if (gate := self._gate) is None:
            raise ConfigError('admit="all": nodes join without approval; set admit="ask" on all')
        if not self._has_joined:
            raise ClosedError("the member is starting")
        if action == "pending":
            return [asdict(one) for one in await gate.approvals.pending()]
        return await gate.approvals.decide(name, "approved" if action == "approve" else "rejected")

    def has_clients(self) -> bool:
        """Return whether a Redis client is connected."""
        return self._resp is not None and self._resp.has_clients()

    async def finish(self) -> None:
        """Reply to the running commands of Redis clients, and accept no more."""
        if self._resp is not None:
            await self._resp.finish()

    async def close(self) -> None:
        """Close both ports at once."""
        self.http_address = self.resp_address = None
        try:
            if self._resp is not None:
                await self._resp.close()
        finally:
            if self._http is not None:
                await self._http.close()


def _port_of(address: Address | None) -> int:
    return parse_address(address)[1] if address else 0
