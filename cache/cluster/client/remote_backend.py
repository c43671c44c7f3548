"""`ClientBackend`: the `ClusterBackend` of a process that is no member.

It connects at its first call, and works from any thread, any event loop and forked children. A blocking
caller uses a blocking socket, so the process needs no loop and no thread.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final, TypeVar

from msgspec.structs import replace

from cache.cluster.client.backend import ClusterBackend
from cache.cluster.client.blocking import SocketConnections
from cache.cluster.client.connections import Connections
from cache.cluster.client.endpoint import Endpoint
from cache.cluster.client.host_reads import HostReads
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.membership.discovery.finder import Finder
from cache.cluster.net.environment import Environment
from cache.cluster.net.messages import Done, Reply, Request
from cache.cluster.net.names import is_name
from cache.cluster.net.system import system_environment
from cache.cluster.net.tls import client_context
from cache.cluster.replication.call_messages import FetchRoutes, Routes
from cache.errors import (
    CacheError,
    ClosedError,
    ConfigError,
    JoinRefusedError,
    NoQuorumError,
    UnavailableError,
    WrongLoopError,
)
from cache.features.breaker import Work, in_thread
from cache.features.drivers import drive, driving_loop, is_blocking
from cache.runtime.forks import watch
from cache.runtime.metrics import Metrics
from cache.runtime.threads import running_loop
from cache.store.addresses import At
from cache.store.folder import Place
from cache.store.operation import Operation
from cache.store.policies import MapPolicy, Policies, Rules
from cache.store.rows import Totals
from cache.store.settings import Statement
from cache.values.entries import UNKNOWN
from cache.values.keys import Key

R = TypeVar("R")

ASK_TIMEOUT: Final = 1.0
"""Seconds that one member has to send its routes, before the next is asked."""

DISCOVERY_INTERVAL: Final = 1.0


class ClientBackend(ClusterBackend):
    """Reaches a cluster through `config.peers` and `config.discovery`.

    Args:
        config: the settings of the connections.
        place: for a worker: the store of its host, from which it reads the keys that the host owns.
        statement: the settings that a worker states there.
        on_unreachable: called with an address at which nobody listens. It may start a member.
        on_first_run: awaited before the first call of each process.
        environment: the source of time, randomness and network; the real ones by default.
    """

    def __init__(
        self,
        config: ClusterConfig,
        *,
        place: Place | None = None,
        statement: Statement | None = None,
        on_unreachable: Callable[[Address], None] | None = None,
        on_first_run: Callable[[], Awaitable[None]] | None = None,
        environment: Environment | None = None,
    ) -> None:
        self.metrics = Metrics()
        self._environment = environment or system_environment(tls=config.tls, metrics=self.metrics)
        self._on_unreachable = on_unreachable or (lambda _: None)
        self._on_first_run = on_first_run
        self._is_simulated = self._environment.pid() is None
        self._inherited: list[object] = []
        self._tls = None if config.tls is None else client_context(config.tls)
        super().__init__(config, self._environment.clock, self._environment.seed("calls"))
        self.aliases: dict[Address, Address] = {}
        """The addresses at which this process reaches members, if they differ from the advertised ones."""
        self._host: HostReads | None = None
        if place is not None:
            bytes_max = config.limits.recent_bytes_max
            self._host = HostReads(place, statement or Statement(0.0), self.tally, bytes_max)
            self.copies = self._host.copies
        self._policies = Policies()
        self._found: tuple[float, list[Address]] = -DISCOVERY_INTERVAL, []
        self._failure: CacheError | None = None
        self._confirmed_at = -math.inf
        self._ranks: dict[Address, float] = {}
        watch(self, ClientBackend._leave_parent)

    def __repr__(self) -> str:
        return f"the cluster at {', '.join(self.config.peers) or self.config.discovery!r}"

    @property
    def name(self) -> str:
        """The name of this process for others."""
        return f"process-{self._environment.pid() or 0}"

    def _begin_anew(self) -> None:
        self.random = self._environment.seed("calls")
        super()._begin_anew()
        self._pid = os.getpid()
        self._pause_reads()
        self._endpoints: dict[asyncio.AbstractEventLoop, Endpoint] = {}
        self._sockets = SocketConnections(
            self.config,
            self._caller,
            self._tls,
            is_gone=self._is_gone,
            on_refused=self._on_unreachable,
            relays=self._relays,
        )
        self._checks: set[tuple[Endpoint, Address]] = set()

    def _pause_reads(self) -> None:
        """Read nothing from the host until `on_first_run` has passed again."""
        self._is_running = self._on_first_run is None
        self.__dict__.pop("peek", None)

    def _leave_parent(self) -> None:
        """Become another caller. A fork from C code runs no hook, so the first call does this, too."""
        self._inherited.append(self._endpoints)  # Their loops would report lost tasks.
        self._sockets.close()
        self.tasks.leave_to_parent()
        self._begin_anew()

    # -- connections ---------------------------------------------------------------------------

    async def lines(self) -> Connections:
        """Return the connections for this caller's driver."""
        if self._pid != os.getpid():
            self._leave_parent()
        if self.is_closed:
            raise ClosedError(
                "this cache was closed; enter it again with `async with`, or open a new one"
            )
        if not self._is_running and self._on_first_run is not None:
            await self._on_first_run()
            self._is_running = True
            if self.copies is not None and not self.is_closed:
                self.peek = self.copies.peek  # type: ignore[method-assign]  # the hot path
        if (loop := driving_loop()) is None:
            return self._blocking_lines()
        return (self._endpoints.get(loop) or self.endpoint()).lines

    def _blocking_lines(self) -> Connections:
        if self._is_simulated:  # A real socket would dial a simulated address.
            raise WrongLoopError(
                "a simulated client cannot block; await the call on its event loop"
            )
        return self._sockets

    def endpoint(self) -> Endpoint:
        """Return the connections of the running loop."""
        loop, endpoints = asyncio.get_running_loop(), self._endpoints
        if loop not in endpoints:
            for closed in [one for one in list(endpoints) if one.is_closed()]:
                endpoints.pop(closed, None)
            endpoint = endpoints[loop] = Endpoint(
                self.config,
                self._environment,
                self.metrics,
                on_silence=lambda address: self._check_on(endpoint, address),
                on_refused=self._on_unreachable,
                on_end=lambda: endpoints.pop(loop, None),
            )
            endpoint.rpc.detours.members = lambda: list(
                self.routes.members.values() if self.routes else ()
            )
        return endpoints[loop]

    async def request(self, address: Address, message: Request, *, timeout: float) -> Reply:
        """Send any request once, under either driver. This does not wait for `on_first_run`."""
        if self._pid != os.getpid():
            self._leave_parent()
        lines = self._blocking_lines() if driving_loop() is None else self.endpoint().lines
        if isinstance(
            reply := await lines.call(self.aliases.get(address, address), message, timeout),
            CacheError,
        ):
            raise reply
        return reply

    def _check_on(self, endpoint: Endpoint, address: Address) -> None:
        async def check() -> None:
            try:
                if await self._has_lost(endpoint.lines, address, math.inf):
                    endpoint.rpc.disconnect(address)
            finally:
                self._checks.discard((endpoint, address))

        if (endpoint, address) not in self._checks:
            self._checks.add((endpoint, address))
            self.tasks.spawn(check(), "cache.routes")

    def _is_gone(self, address: Address, deadline: float) -> bool:
        return drive(self._has_lost(self._sockets, address, deadline))

    def _relays(self, to: Address) -> list[Address]:
        """Return the members that may reach `to`. A worker's own member shares its broken link."""
        members, own = self._members(), self.aliases.values()
        others = [one for one in members if one != to and one not in own] if to in members else []
        return self.random.sample(others, len(others))

    async def _has_lost(self, lines: Connections, address: Address, deadline: float) -> bool:
        """Return whether the cluster has gone on without a member, as another one says."""
        if self.routes is not None and address in self.routes.owners:
            self._ranks[address] = self.monotonic()
            others = [one for one in self._members() if one != address]
            deadline = min(deadline, self.monotonic() + ASK_TIMEOUT)
            try:
                if address in self.aliases.values() or not await self._ask_own_member(
                    lines, deadline
                ):
                    with suppress(CacheError):
                        await self._ask(lines, others[:1], deadline)
            except CacheError:
                return self.routes is None
        return self.routes is not None and address not in self.routes.owners

    # -- routes --------------------------------------------------------------------------------

    def _members(self) -> list[Address]:
        """Return the members: first those that have responded, and last those that have just failed to."""
        members, ranks = list(self.routes.members.values() if self.routes else ()), self._ranks
        return sorted(
            self.random.sample(members, len(members)), key=lambda one: ranks.get(one, 0.0)
        )

    async def connect(self, timeout: float) -> None:
        """Fetch the routes now.

        Raises:
            UnavailableError: no member has sent them within `timeout`.
            JoinRefusedError: the cluster name, secret or protocol version differs.
            NoQuorumError: the members that responded may not serve.
        """
        lines, deadline = await self.lines(), self.monotonic() + timeout
        while self.routes is None:
            await self._find_routes(lines, None, deadline)
            if self.routes is None and self.monotonic() >= deadline:
                raise UnavailableError(f"no member responded within {timeout} s: {self._failure}")
            if self.routes is None:
                await self._wait_for_routes(0.05)

    def gave_up(
        self, error: CacheError | None, at: At | None = None, *, writes: bool = True
    ) -> CacheError:
        """Return the error of a call whose time is up."""
        return super().gave_up(error or self._failure, at, writes=writes and error is not None)

    def _why_cut_off(self, since: float) -> CacheError | None:
        if self.routes is not None and self._confirmed_at >= since:
            return None
        return UnavailableError(f"no member serves: {self._failure or 'none was found'}")

    def _start_probes(self, work: Work) -> None:
        (super()._start_probes if self._is_simulated else in_thread)(work)

    async def _find_routes(self, lines: Connections, hint: Address | None, deadline: float) -> None:
        if self.is_closed:
            raise ClosedError("this cache was closed during the call")
        if await self._ask_own_member(lines, deadline) and hint is None:
            return
        known = [*([hint] if hint else ()), *self._members()]
        with suppress(NoQuorumError, JoinRefusedError):  # The seeds may name a side that serves.
            if await self._ask(lines, known, deadline):
                return
        await self._ask(lines, [*await self._seeds(), *known[:1]], deadline)

    async def _ask_own_member(self, lines: Connections, deadline: float) -> bool:
        """Act like `_ask` for a worker's member. If its side may not serve, no call tries the others."""
        try:
            return await self._ask(lines, list(self.aliases), deadline)
        except NoQuorumError:
            self._use(None)
            raise

    async def _ask(self, lines: Connections, addresses: list[Address], deadline: float) -> bool:
        """Return whether a member has sent or confirmed the routes. Otherwise raise a refusal, if any."""
        refusal: CacheError | None = None
        for address in dict.fromkeys(self.aliases.get(one, one) for one in addresses):
            if (left := deadline - self.monotonic()) <= 0:
                break
            request = FetchRoutes(self.routes.table_id if self.routes else 0)
            reply = await lines.call(address, request, min(left, ASK_TIMEOUT))
            self._ranks[address] = self.monotonic() if isinstance(reply, CacheError) else -1.0
            if isinstance(reply, (Routes, Done)):
                self._failure, self._confirmed_at = None, self.monotonic()
                if isinstance(reply, Routes) and reply.table_id != (
                    self.routes and self.routes.table_id
                ):
                    self._adopt(reply)
                return True
            if isinstance(reply, CacheError):
                self._failure = reply
                refusal = (
                    reply
                    if isinstance(reply, (NoQuorumError, JoinRefusedError, ConfigError))
                    else refusal
                )
        if refusal is not None:
            raise refusal
        return False

    def _adopt(self, routes: Routes) -> None:
        with suppress(TypeError, ConfigError):
            self._policies = Policies(
                {name: MapPolicy(**own) for name, own in routes.policies.items()}
            )
        if alias := self.aliases.get if self.aliases else None:
            members = {
                member: alias(address, address) for member, address in routes.members.items()
            }
            routes = replace(
                routes, members=members, owners=[one and alias(one, one) for one in routes.owners]
            )
        self._ranks = {one: self._ranks.get(one, 0.0) for one in routes.members.values()}
        self._use(routes)

    async def _seeds(self) -> list[Address]:
        if self.config.discovery is None and not any(map(is_name, self.config.peers)):
            return list(self.config.peers)
        if self.monotonic() - self._found[0] >= DISCOVERY_INTERVAL:
            if await is_blocking():
                with ThreadPoolExecutor(1) as pool:  # A discovery needs an event loop.
                    found = pool.submit(asyncio.run, self._discover()).result()
            else:
                found = await self._discover()
            self._found = self.monotonic(), found or self._found[1]
        return self._found[1]

    async def _discover(self) -> list[Address]:
        finder = Finder(self.config, self.metrics)
        finder.has_dns = (
            self._environment.has_dns and self.config.tls is None
        )  # TLS checks the names.
        try:
            await finder.enter(self.config)
            return await finder.find()
        finally:
            await finder.withdraw()

    def rules(self, name: str) -> Rules:
        """Return the policy of a map, as a member has stated it."""
        return self._policies.of(name)

    # -- calls ---------------------------------------------------------------------------------

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return `UNKNOWN`. While a worker runs, `Copies.peek` takes the place of this method."""
        return UNKNOWN  # type: ignore[no-any-return]

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        if self.copies is None or self.is_closed or not self._is_running:
            return [UNKNOWN] * len(keys)
        return self.copies.peek_many(name, keys)

    def totals_here(self, name: str) -> Totals:
        """Return the totals of a map on this worker's host, backups included."""
        return Totals() if self._host is None else self._host.totals(name)

    def take_seat(self) -> None:
        """Open the host's store and state this worker's settings there, or do nothing without a place.

        Raises:
            BusyError: try again.
        """
        if self._host is not None:
            self._host.enter()

    def send(self, operation: Operation[R]) -> None:
        """Run an operation now, or in a task if that would block an event loop."""
        if self.routes is None or self.is_closed:
            return
        if running_loop() is not None:
            self.tasks.spawn(self.run(operation), "cache.send")
            return
        with suppress(CacheError):
            drive(self.run(operation))

    def reopen(self) -> None:
        """Accept calls again after `close`."""
        self.is_closed = False

    async def close(self) -> None:
        """Cancel loads, close the connections and leave the host's store. Idempotent."""
        if self._pid != os.getpid():
            self._leave_parent()
        self.is_closed = True
        self._pause_reads()
        self._use(None)
        self.breaker.parts.clear()
        try:
            await self.tasks.cancel()
        finally:
            self._sockets.close()
            if self._host is not None:
                self._host.leave()
            endpoints = self._endpoints.copy()
            here = driving_loop()
            for loop, endpoint in endpoints.items():
                if loop is not here:
                    endpoint.close_soon()
        if here is not None and here in endpoints:
            await endpoints[here].close()
