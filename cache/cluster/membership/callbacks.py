"""Keeps a node from joining if the members cannot connect to it.

A stateful firewall or a wrong `advertise` can block inbound connections only. Such a node could join and
respond to probes, so it would count as alive. It would get no replica, and a deploy to such hosts would lose
all entries. So the node first has a member call it back. One member suffices, because it can be a relay.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from typing import Final

from cache.cluster.ids import Address, MemberId, parse_address
from cache.cluster.membership.messages import CallBack, CalledBack
from cache.cluster.transport.link import CONNECT_TIMEOUT
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.errors import CacheError, RemoteProtocolError

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT: Final = CONNECT_TIMEOUT + 1.0
"""Seconds for a member's report, which includes its attempt to connect."""

REMEDY: Final = (
    "Check this host's firewall or network policy, its `advertise`, and the members' DNS"
)


class Callbacks:
    """Both sides of the check: the requests of a joining node, and the attempts of a member."""

    def __init__(self, member: MemberId, address: Address, rpc: RpcEndpoint) -> None:
        self._member = member
        self._address = address
        self._rpc = rpc
        self._request_counts: Counter[Address] = Counter()
        self._failure_count = 0
        self.failure: str | None = None
        """The latest failure and its remedy. None if no member has failed, or one has succeeded since."""
        rpc.register(CallBack, self._on_call_back)

    async def request(self, members: Sequence[Address]) -> None:
        """Have one of `members` call this node, and update `failure`.

        The members take turns. Those of this host go first, because a firewall may open only its host member.
        A member that does not report proves nothing. It may be stalled, or have an older version.
        """
        host, counts = parse_address(self._address)[0], self._request_counts
        member = min(members, key=lambda one: (counts[one], parse_address(one)[0] != host))
        counts[member] += 1
        try:
            request = CallBack(target=self._member)
            report = await self._rpc.call(member, request, timeout=REQUEST_TIMEOUT, anybody=True)
        except CacheError as error:
            logger.debug("member.callback_unknown member=%s error=%s", member, error)
            return
        if not isinstance(report, CalledBack) or report.error is None:
            self.failure = None
            return
        self.failure = (
            f"the member at {member} cannot connect to this node's address {self._address}"
            f" ({report.error:.200}). {REMEDY}"
        )
        self._failure_count += 1
        if (
            self._failure_count == 2
        ):  # The first attempt may have used a link to an earlier instance.
            logger.warning("member.unreachable: the start waits, because %s", self.failure)

    async def _on_call_back(self, message: CallBack, peer: Peer) -> CalledBack:
        if message.target == self._member:
            return CalledBack(error=None)
        if message.target != peer.member or not peer.address:
            raise RemoteProtocolError(f"{self._member} listens there")
        try:
            await self._rpc.call(peer.address, message, timeout=CONNECT_TIMEOUT, anybody=True)
        except CacheError as error:
            return CalledBack(error=str(error))
        return CalledBack(error=None)
