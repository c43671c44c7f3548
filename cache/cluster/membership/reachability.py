"""Keeps a node from joining if the members cannot connect to it.

A stateful firewall or a wrong `advertise` can block inbound connections only. Such a node could join and
respond to probes, so it would count as alive. It would get no replica, and a deploy to such hosts would lose
all entries. So the node first has a member call it back. One member suffices, because it can be a relay.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId, parse_address
from cache.cluster.membership.messages import CallBack, CalledBack
from cache.cluster.transport.link import CONNECT_TIMEOUT
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.errors import CacheError, RemoteProtocolError, UnavailableError

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT: Final = CONNECT_TIMEOUT + 1.0
"""Seconds for a member's report, which includes its attempt to connect."""

UNANSWERED_MAX: Final = 3
"""Requests without any report after which a node joins unchecked. The members may have an older version."""

REMEDY: Final = (
    "Check this host's firewall or network policy, its `advertise`, and the members' DNS. A process without"
    " ports of its own can use a client:// URL"
)


class ReachabilityCheck:
    """Both sides of the check: the requests of a joining node, and the attempts of a member."""

    def __init__(
        self, config: ClusterConfig, member: MemberId, address: Address, rpc: RpcEndpoint
    ) -> None:
        self._config = config
        self._member = member
        self._address = address
        self._rpc = rpc
        self._request_counts: Counter[Address] = Counter()
        self._is_reached = False
        self._failures: list[str] = []
        self._first_failed_at = self._cluster_seen_at = math.inf
        rpc.register(CallBack, self._on_call_back)

    async def request(self, responders: Sequence[Address], others: Sequence[Address]) -> None:
        """Have one member call this node. The members take turns.

        The `responders` of the last search go first, because the `others` may be dead. Among them, this
        host's members go first, because a firewall may open only the port of its host member.
        """
        host, counts = parse_address(self._address)[0], self._request_counts
        local_first = sorted(responders, key=lambda one: parse_address(one)[0] != host)
        member = min((*local_first, *others), key=counts.__getitem__, default=None)
        if member is None:
            self._is_reached = True  # No member is left that would need to connect.
            return
        counts[member] += 1
        try:
            request = CallBack(target=self._member)
            report = await self._rpc.call(member, request, timeout=REQUEST_TIMEOUT, anybody=True)
        except CacheError as error:
            logger.debug("member.callback_unknown member=%s error=%s", member, error)
            return
        if isinstance(report, CalledBack) and report.error is not None:
            self._note_failure(member, report.error)
        else:
            self._is_reached = True

    def _note_failure(self, member: Address, error: str) -> None:
        self._failures.append(
            f"the member at {member} cannot connect to this node's address {self._address}"
            f" ({error:.200}). {REMEDY}"
        )
        # The first attempt may have used a link to an earlier instance.
        if len(self._failures) == 2:
            logger.warning("member.awaits_callback: %s", self._failures[-1])

    def conclude_round(self, now: float, *, has_cluster: bool) -> bool:
        """Return whether this node may now join the cluster that it has found, or else form one.

        After a failure, it forms a cluster only if no member responds for `join_timeout`. The members may
        just be passing their port on, and would merge with it.

        Raises:
            UnavailableError: the members have failed to connect for `join_timeout` plus `leave_timeout`.
                DNS may keep a replaced host's address for that long.
        """
        if self._is_reached:
            return True
        if not self._failures:
            return not has_cluster or self._request_counts.total() >= UNANSWERED_MAX
        if not has_cluster:
            return now >= self._cluster_seen_at + self._config.join_timeout
        self._first_failed_at, self._cluster_seen_at = min(self._first_failed_at, now), now
        seconds = self._config.join_timeout + self._config.leave_timeout
        if now >= self._first_failed_at + seconds:
            raise UnavailableError(f"for {seconds:g} s, {self._failures[-1]}")
        return False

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
