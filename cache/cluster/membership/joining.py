"""The requests with which a starting node finds its cluster. `search.py` decides when it forms one instead.

A node that has found a cluster checks two conditions in turn.

1. A member can connect to this node (`reachability.py`). While none can, it searches for a limited time.
2. No member runs with a copy of this node's Raft logs.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.discovery.finder import Finder
from cache.cluster.membership.join_messages import JoinVerdict
from cache.cluster.membership.members import Member, member_from_record
from cache.cluster.membership.messages import (
    Looking,
    MemberRecord,
    PushPull,
    StreamPing,
)
from cache.cluster.membership.reachability import ReachabilityCheck
from cache.cluster.membership.search import ClusterSearch, Round, SearchStep
from cache.cluster.membership.swim import Swim
from cache.cluster.net.link import UnresponsivePeerError
from cache.cluster.net.messages import Reply
from cache.cluster.net.rpc import RpcEndpoint
from cache.errors import (
    CacheError,
    IndeterminateError,
    JoinRefusedError,
    OverloadedError,
    StorageMismatchError,
    UnavailableError,
)
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

EXCHANGE_TIMEOUT: Final = 3.0
"""Seconds for one push-pull, including the comparison of digests before it."""

JOIN_SECONDS: Final = 2 * EXCHANGE_TIMEOUT + 1.0
"""Seconds from a node's join request until it is a member. It waits for silent peers and for a callback."""

JOIN_RETRY_INTERVAL: Final = 0.2

SEARCH_WARNING_DELAY: Final = 10.0
"""Seconds after which a search for a cluster logs its silent peers. By default, the search ends by then."""

FORMING_TURN: Final = 0.5
"""Seconds that a node waits after `join_timeout` for each searching node with a lower rank."""

REDIAL_INTERVAL: Final = 1.0
"""Seconds between two attempts to reach an absent peer, if the timers of SWIM are slower."""

RUNNING_PEER_ERRORS: Final = (IndeterminateError, OverloadedError, UnresponsivePeerError)
"""Errors that show that a member is running: it accepted the connection or the call, or was at a limit."""

ADMIT_DIFFERS: Final = 'admit differs: "ask" must be set on every member, or on none'


class JoinGate(Protocol):
    """Restricts the nodes with which a member exchanges its member list; see `hosting/admission.py`."""

    is_waiting: bool
    """Whether this node has found a cluster that has not admitted it."""

    async def introduce(self, address: Address) -> bool:
        """Return whether an exchange with the node at `address` may follow. Raises the call's errors."""
        ...

    def has_passed(self, member: MemberId) -> bool:
        """Return whether a caller is a member, or has introduced itself with success."""
        ...

    async def await_ticket(self) -> bool:
        """Wait while this node needs approval. Return whether it was admitted since the last call.

        Raises:
            JoinRefusedError: the request was rejected or has expired.
        """
        ...


class Joiner:
    """Finds the cluster that one node is to join.

    Args:
        needs_callback: whether the node joins only if a member can connect to it.
        swim: gets the peers of each lookup.
        refused: the addresses that have refused a connection. Each request first removes its address.
    """

    def __init__(
        self,
        *,
        config: ClusterConfig,
        needs_callback: bool,
        swim: Swim,
        finder: Finder,
        refused: dict[Address, None],
        clock: Clock,
        rpc: RpcEndpoint,
        scope: Scope,
    ) -> None:
        self._config = config
        self._needs_callback = needs_callback
        self._swim = swim
        self._finder = finder
        self._refused = refused
        self._clock = clock
        self._rpc = rpc
        self._scope = scope
        self._gate: JoinGate | None = None
        local = swim.view.local
        self.search = ClusterSearch(local.id, local.address)
        self._responders: list[Address] = []
        """The peers that have sent their member lists in the last search."""
        self._reachability = ReachabilityCheck(config, local.id, local.address, rpc)
        self._redials: asyncio.Task[None] | None = None

    @property
    def awaits_contact(self) -> bool:
        """Whether members that this node does not know may be running, and have yet to redial it."""
        return self._redials is not None and not self._redials.done()

    async def run(
        self, timeout: float, now: Callable[[], float], gate: JoinGate | None
    ) -> list[list[MemberRecord]]:
        """Return the peers' member lists, longest first, or no list if this node is to form a cluster.

        See `MembershipService.join` for the arguments and errors.
        """
        self._gate = gate
        responses = await self._find_cluster_that_can_connect(timeout, now)
        await self._check_not_clone(responses)
        return [response.records for response in responses]

    def looking(self) -> Looking:
        """Return the response to another node's join request."""
        return Looking(self.search.rank)

    async def _find_cluster_that_can_connect(
        self, timeout: float, now: Callable[[], float]
    ) -> list[PushPull]:
        """Return the peers' member lists once a member has connected to this node; see `reachability.py`."""
        while True:
            responses = await self._find_cluster(timeout, now)
            if not self._needs_callback:
                return responses
            if responses:
                await self._reachability.request(self._responders, _live_members(responses))
            if self._reachability.conclude_round(now(), has_cluster=bool(responses)):
                return responses
            await asyncio.sleep(JOIN_RETRY_INTERVAL if responses else REDIAL_INTERVAL)

    async def _find_cluster(self, timeout: float, now: Callable[[], float]) -> list[PushPull]:
        """Return the peers' member lists, longest first, or an empty list if there is no cluster."""
        search, deadline = self.search, now() + timeout
        warn_at = now() + SEARCH_WARNING_DELAY
        search.restart()
        while True:
            self._swim.peers = await self._finder.find()
            targets = search.begin_round(self._swim.other_peers())
            responses = await asyncio.gather(*map(self._request_join, targets))
            if targets and self._gate is not None and await self._gate.await_ticket():
                deadline = now() + timeout
                search.restart()
                continue  # The responses are from before this node was admitted.
            last_round = dict(zip(targets, responses, strict=True))
            self._responders = [one for one in targets if isinstance(last_round[one], PushPull)]
            must_be_found = self._must_be_found()
            if must_be_found and self._redials is None:
                self._redials = self._scope.spawn(self._sleep_for_redials(), name="redials")
            if self._responders:
                return _member_lists(responses)
            _check_not_rejected(responses)
            step = search.end_round(
                last_round,
                self._refused,
                awaits_contact=must_be_found and self.awaits_contact,
                now=self._clock.monotonic(),
                overdue=now() - deadline,
            )
            if must_be_found:
                search.take_priority()
            match step:
                case SearchStep.FORM_ALONE:
                    self._begin_alone(targets)
                    return []
                case SearchStep.FORM_FIRST:
                    logger.info(
                        "member.first peers=%s: none has a cluster, so this one forms it", targets
                    )
                    return []
                case SearchStep.FAIL | SearchStep.TIME_OUT:
                    self._check_no_cluster_runs(last_round)
                    if step is SearchStep.FAIL:
                        raise UnavailableError(f"join_timeout has passed, and {search.failure}")
                    return await self._await_turn(last_round)
                case SearchStep.REPEAT if now() >= warn_at and any(
                    isinstance(one, CacheError) for one in responses
                ):
                    warn_at = math.inf
                    _warn_of_long_search(last_round, max(0.0, deadline - now()))
            await asyncio.sleep(JOIN_RETRY_INTERVAL)

    async def _request_join(self, peer: Address) -> Reply | CacheError:
        self._refused.pop(peer, None)
        try:
            if self._gate is not None and not await self._gate.introduce(peer):
                self._refused[peer] = None  # It counts as absent.
                return UnavailableError(f"{peer}: one of the two nodes is not admitted")
            request = PushPull(join=True, records=[])
            response = await self._rpc.call(peer, request, timeout=EXCHANGE_TIMEOUT, anybody=True)
            self.search.note_response(peer, response)
            is_rejected = isinstance(response, JoinVerdict)
            return JoinRefusedError(f"{peer}: {ADMIT_DIFFERS}") if is_rejected else response
        except CacheError as error:
            logger.info("member.join_failed peer=%s error=%s", peer, error)
            # Another application may have got the last address of a host that is gone.
            is_unauthenticated = isinstance(error, (JoinRefusedError, UnresponsivePeerError))
            if is_unauthenticated and self._finder.resolver.is_unconfirmed(peer):
                return UnavailableError(f"DNS gives no address, and the last one fails: {error}")
            return error

    def _must_be_found(self) -> bool:
        """Return whether this node may have a cluster, but knows no peer through which to find it."""
        discovery = self._config.discovery
        if not self._config.peers and (discovery is None or isinstance(discovery, Siblings)):
            return False
        # A lookup may also return addresses of this host at which the node does not listen.
        useless = self.search.own_addresses | (self._refused.keys() - self._config.peers)
        return useless.issuperset(self._swim.peers)

    async def _sleep_for_redials(self) -> None:
        """Give running members time to redial this node. Short steps keep a stall from using up the wait."""
        config = self._config
        seconds = min(2 * REDIAL_INTERVAL + config.gossip.probe_timeout, config.join_timeout / 2)
        logger.info("member.awaits_contact seconds=%g: it lists no running member", seconds)
        for _ in range(int(seconds / JOIN_RETRY_INTERVAL)):
            await asyncio.sleep(JOIN_RETRY_INTERVAL)

    def _begin_alone(self, peers: Sequence[Address]) -> None:
        if peers:
            logger.info(
                "member.alone peers=%s: none of them has started yet; this member joins them when they do",
                peers,
            )
            self._scope.spawn(self._warn_if_still_alone(peers), name="still_alone")

    async def _await_turn(self, last_round: Round) -> list[PushPull]:
        """Return the member lists of searching peers that form a cluster before this node's turn.

        A silent peer makes a round last for seconds, so the other responses are outdated at its end. Nodes
        that started together also give up together, so they take turns in the order of their ranks.
        """
        searching = {
            peer: one.member for peer, one in last_round.items() if isinstance(one, Looking)
        }
        earlier = {member for member in searching.values() if member < self.search.rank}
        turn = self._clock.monotonic() + FORMING_TURN * len(earlier)
        while True:
            found = _member_lists(await asyncio.gather(*map(self._request_join, searching)))
            if found:
                return found
            if self._clock.monotonic() >= turn:
                self._warn_alone(
                    [peer for peer in last_round if peer not in searching] or list(last_round)
                )
                return []
            await asyncio.sleep(JOIN_RETRY_INTERVAL)

    def _check_no_cluster_runs(self, last_round: Round) -> None:
        """Raise `UnavailableError` if a peer is a running member, although none admitted this node.

        A second, empty cluster would miss every key and add keys that already exist. A peer that does not
        accept the connection may not have started yet.
        """
        signs = [one for one in last_round.values() if isinstance(one, RUNNING_PEER_ERRORS)]
        if signs:
            raise UnavailableError(
                f"members are running, but none admitted this one within {self._config.join_timeout:g} s "
                f"(join_timeout): {'; '.join(map(str, signs))}. Check that they are not paused or "
                "overloaded, and that no other program listens on their ports."
            )

    async def _check_not_clone(self, responses: Sequence[PushPull]) -> None:
        """Raise `StorageMismatchError` if a member with the same Raft logs responds.

        A member that does not respond may be the previous instance, whose disk was moved. The vote of those
        logs counts again once that instance is declared dead.
        """
        local = self._swim.view.local
        if not local.resumed_store:
            return
        for other in {one.id: one for one in _live_members(responses)}.values():
            if not other.is_clone_of(local) or other.address == local.address:
                continue
            try:
                request = StreamPing(target=other.id)
                await self._rpc.call(other.address, request, timeout=EXCHANGE_TIMEOUT, anybody=True)
            except CacheError:
                continue
            raise StorageMismatchError(
                f"data_dir={self._config.data_dir!r} has the same Raft logs as member {other.name}, which"
                f" runs at {other.address}. One vote cannot be on two machines: give this member an empty"
                " data_dir"
            )

    async def _warn_if_still_alone(self, peers: Sequence[Address]) -> None:
        """Warn if no peer has started within `join_timeout`. A shorter delay is normal when hosts start."""
        await asyncio.sleep(self._config.join_timeout)
        if any(member.address in peers for member in self._swim.view.members.all()):
            return  # It may have left again.
        responses = await asyncio.gather(*(self._request_join(peer) for peer in peers))
        if all(isinstance(response, CacheError) for response in responses):
            self._warn_alone(peers)

    def _warn_alone(self, peers: Sequence[Address]) -> None:
        logger.warning(
            "member.alone peers=%s: none responded within join_timeout=%g s; this member is alone, and "
            "joins them when they respond. Check that they run, and that both sides may connect",
            peers,
            self._config.join_timeout,
        )


def _check_not_rejected(responses: Sequence[Reply | CacheError]) -> None:
    """Raise the first `JoinRefusedError` among the responses. Starting anyway would make two clusters."""
    for response in responses:
        if isinstance(response, JoinRefusedError):
            raise JoinRefusedError(
                f"{response}. If that member is the wrong one of the two, correct or stop it"
            ) from response


def _live_members(responses: Sequence[PushPull]) -> list[Member]:
    """Return the members that the responses list as live, once per response."""
    known = (member_from_record(record) for response in responses for record in response.records)
    return [one for one in known if one is not None and one.live]


def _member_lists(responses: Sequence[Reply | CacheError]) -> list[PushPull]:
    """Return the responses that come from members of a cluster, with the longest list first."""
    found = [response for response in responses if isinstance(response, PushPull)]
    return sorted(found, key=lambda response: -len(response.records))


def _warn_of_long_search(last_round: Round, seconds: float) -> None:
    logger.warning(
        "member.awaits_peers peers=%s: they do not respond, but may run a cluster. This start waits for"
        " another %.0f s. Start their hosts, remove them from peers, or lower join_timeout",
        [peer for peer, one in last_round.items() if isinstance(one, CacheError)],
        seconds,
    )
