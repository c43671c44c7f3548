"""`GroupRelay`: a member lends its routes to workers.

It keeps nothing about them. Sessions, sequence numbers and retries are the worker's, so they survive a
restart of the member, and a command that is relayed twice takes effect once.
"""

from __future__ import annotations

import asyncio
from random import Random

from msgspec.structs import replace

from cache.cluster.net.messages import Done
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.raft.giving_up import GivingUp
from cache.cluster.raft.host import RaftHost
from cache.cluster.raft.messages import CallGroup, GroupReply
from cache.cluster.raft.relay_messages import GiveUpGroup, GroupLocated, LocateGroup, RelayToLeader
from cache.cluster.raft.route import DirectRoute, LongPolls


class GroupRelay:
    """Serves the requests of `RelayedRoute`."""

    def __init__(
        self,
        host: RaftHost,
        routes: dict[str, DirectRoute],
        polls: LongPolls,
        giving_up: GivingUp,
        rpc: RpcEndpoint,
        rng: Random,
    ) -> None:
        self._host = host
        self._routes = routes
        self._polls = polls
        self._giving_up = giving_up
        self._rpc = rpc
        self._rng = rng

    def listen(self) -> None:
        """Start handling the requests of workers."""
        self._rpc.register(LocateGroup, self._on_locate)
        self._rpc.register(RelayToLeader, self._on_relay)
        self._rpc.register(GiveUpGroup, self._on_give_up)

    async def _on_locate(self, message: LocateGroup, _: Peer) -> GroupLocated:
        witness, route = self._host.group(message.group).witness, self._routes[message.group]
        is_news = message.uuid in witness.given_up or route.address not in (None, message.leader)
        if message.hold and not is_news:
            await route.await_leader(message.hold)
        has_leader = await route.find(message.timeout)
        is_given_up = message.uuid in witness.given_up
        leader = route.address or ""
        return GroupLocated(route.uuid, is_given_up, has_leader, leader, route.explain_outage())

    async def _on_relay(self, message: RelayToLeader, _: Peer) -> GroupReply:
        request, hold = message.request, 0.0
        route = self._routes[self._host.group(request.group).name]
        if not isinstance(request, CallGroup) and (hold := request.wait):
            if self._polls.count >= self._rpc.in_flight_max // 2:
                # All workers share one connection to the leader. Their keep-alives must still pass.
                await asyncio.sleep(hold * self._rng.random())
                request, hold = replace(request, wait=0.0), 0.0
        with self._polls.holding(hold):
            return await route.send(request, request.remaining + hold, follows_hint=False)

    async def _on_give_up(self, message: GiveUpGroup, _: Peer) -> Done:
        await self._giving_up.give_up(message.group, message.uuid, assume_dead=message.assume_dead)
        return Done()
