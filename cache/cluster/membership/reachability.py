"""Keeps a node from joining if the members cannot connect to it.

A stateful firewall or a wrong `advertise` can block inbound connections only. Such a node could join and
respond to probes, so it would count as alive. It would get no replica, and a deploy to such hosts would lose
all entries. So the node first has a member call it back. One member suffices, because it can be a relay.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import VISITOR_TAG, Address, MemberId, parse_address
from cache.cluster.membership.members import Member
from cache.cluster.membership.messages import CallBack, CalledBack
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.errors import CacheError, RemoteProtocolError, UnavailableError
from cache.runtime.asyncio_cleanup import mark_retrieved
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

REPORT_SECONDS: Final = 1.0
"""Seconds for the round trip of a request on an open link."""

UNANSWERED_MAX: Final = 3
"""Rounds without any report after which a node joins unchecked. The members may have an older version."""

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
        self._call_timeout = config.limits.handshake_timeout + REPORT_SECONDS
        """Seconds for a callback. It outlasts a link's own timeout, so the report has the link's error."""
        self._round_count = 0
        self._may_join = False
        self._failures: list[str] = []
        self._first_failed_at = self._cluster_seen_at = math.inf
        rpc.register(CallBack, self._on_call_back)

    async def request(self, responders: Sequence[Address], live: Sequence[Member]) -> None:
        """Have members call this node, until one succeeds or all have failed.

        The first round asks one of the `responders` of the last search, because the others may be dead. It
        prefers this host's members, because a firewall may open only the port of its host member.
        Later rounds ask all `live` members at once, because each may first need a slow lookup.

        Visitors are never asked. They join unchecked, so they may be behind the same firewall.
        """
        host = parse_address(self._address)[0]
        local_first = sorted(responders, key=lambda one: parse_address(one)[0] != host)
        skipped = {self._address, *(one.address for one in live if VISITOR_TAG in one.tags)}
        known = dict.fromkeys((*local_first, *(one.address for one in live)))
        members = [one for one in known if one not in skipped]
        self._round_count += 1
        self._may_join = not members  # No member is left that would need to connect.
        asked = members[:1] if self._round_count == 1 else members
        request, timeout = CallBack(target=self._member), self._call_timeout + REPORT_SECONDS
        calls = [self._rpc.call(one, request, timeout=timeout, anybody=True) for one in asked]
        for call in calls:
            call.add_done_callback(mark_retrieved)
        failure = None
        for call in asyncio.as_completed(calls):
            try:
                report = await call
            except CacheError as error:
                logger.debug("member.callback_unknown error=%s", error)
                continue
            if not isinstance(report, CalledBack) or report.error is None:
                self._may_join = True
                return
            failure = report.error
        if failure is not None:
            self._note_failure(failure)

    def _note_failure(self, error: str) -> None:
        self._failures.append(
            f"the members cannot connect to this node's address {self._address} ({error:.200}). {REMEDY}"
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
        if self._may_join:
            return True
        if not self._failures:
            return not has_cluster or self._round_count >= UNANSWERED_MAX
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
            await self._rpc.call(peer.address, message, timeout=self._call_timeout, anybody=True)
        except CacheError as error:
            return CalledBack(error=str(error))
        return CalledBack(error=None)
