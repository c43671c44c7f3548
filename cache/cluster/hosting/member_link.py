"""`MemberLink`: the consistent structures of a worker for one event loop, through its host's member."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from cache.cluster.client.messages import Inspect, Inspected
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.net.environment import Environment
from cache.cluster.net.messages import Reply, Request
from cache.cluster.net.system import system_environment
from cache.cluster.raft.directory import request_timeout
from cache.cluster.raft.relay_messages import Attend, Attended, GiveUpGroup
from cache.cluster.raft.relayed_route import RelayedRoute, Send, expect
from cache.cluster.raft.route import LongPolls
from cache.cluster.raft.status import GroupInfo
from cache.consistent.caller import GroupCaller
from cache.consistent.loop_groups import LoopGroups
from cache.features.drivers import drive

GIVE_UP_ROUNDS: Final = 5
"""The rounds of requests that giving up a group may take, and one to spare."""


class MemberLink(LoopGroups[GroupCaller]):
    """The Raft groups of a cluster, with sessions of this process.

    Args:
        send: reaches the members. It must also work under `drive`, for `Consistent.info`.
        check: see `LoopGroups`.
        environment: provides the clock and randomness; the real ones by default.
    """

    def __init__(
        self,
        config: ClusterConfig,
        send: Send,
        *,
        check: Callable[[], None] | None = None,
        environment: Environment | None = None,
    ) -> None:
        self.send = send
        self.environment = environment or system_environment()
        self.rng = self.environment.seed("jobs")
        self._polls = LongPolls()
        super().__init__(config, self.environment.clock, check)

    async def attend(self, message: Attend, timeout: float) -> Address:
        """See `WorkLink.attend`."""
        return Address(expect(await self.send(None, message, timeout), Attended).address)

    def _make_group(self, name: str) -> GroupCaller:
        return GroupCaller(
            name,
            route=RelayedRoute(name, self._send_for_group, self._scope),
            polls=self._polls,
            guard=self._guard,
            config=self.config,
            clock=self._clock,
            rng=self.environment.seed(f"raft/{name}"),
            scope=self._scope,
        )

    async def _send_for_group(self, to: Address | None, request: Request, timeout: float) -> Reply:
        if self._is_loop_ending:  # Its connections have closed, and nothing would close a new one.
            return self._send_blocking(to, request, timeout)
        return await self.send(to, request, timeout)

    def _send_blocking(self, to: Address | None, request: Request, timeout: float) -> Reply:
        async def send() -> Reply:
            return await self.send(to, request, timeout)

        return drive(send())

    def _info(self) -> dict[str, GroupInfo]:
        reply = self._send_blocking(None, Inspect("consensus"), self.config.operation_timeout)
        assert isinstance(reply, Inspected)
        return msgspec.msgpack.decode(reply.result, type=dict[str, GroupInfo])

    async def _give_up(self, group: str, uuid: str, assume_dead: bool) -> None:
        timeout = GIVE_UP_ROUNDS * request_timeout(self.config.consistent)
        await self.send(None, GiveUpGroup(group, uuid, assume_dead), timeout)
