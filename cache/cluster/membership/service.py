"""Membership on the wire: runs the SWIM machine, exchanges full state over streams, joins and leaves."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

import msgspec

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.discovery.finder import Finder
from cache.cluster.membership.discovery.listing import Listing
from cache.cluster.membership.gossip import LEAVE_DIRECT_MAX
from cache.cluster.membership.join_messages import JoinVerdict
from cache.cluster.membership.joining import (
    EXCHANGE_TIMEOUT,
    JOIN_SECONDS,
    REDIAL_INTERVAL,
    Joiner,
    JoinGate,
)
from cache.cluster.membership.lag import to_tenths
from cache.cluster.membership.members import Member, MemberState
from cache.cluster.membership.messages import (
    CompareMembers,
    MemberRecord,
    MembersCompared,
    PushPull,
    StreamPing,
)
from cache.cluster.membership.outputs import (
    Event,
    Exchanged,
    LoopStalled,
    MembersChanged,
    Noted,
    Output,
    PacketReceived,
    Refused,
    SendPacket,
    StartExchange,
    StreamProbe,
    StreamProbed,
)
from cache.cluster.membership.packets import Drop, MemberUpdate, Packet, PacketCodec, Part
from cache.cluster.membership.swim import Swim
from cache.cluster.net.credentials import Credentials
from cache.cluster.net.driver import Driver
from cache.cluster.net.messages import Done, Reply
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.net.transport import Transport
from cache.errors import (
    CacheError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)


LEAVE_ROUNDS: Final = 3
"""Number of times that the leave message is sent, because packets may be lost."""

LEAVE_INTERVAL: Final = 0.02
LEAVE_RESPONSE_TIMEOUT: Final = 0.25
"""Seconds for which a member that does not respond can delay a leave."""

FIRST_LOOKUP_INTERVAL: Final = 0.5
"""Seconds between the lookups of a starting member whose source has listed nobody yet."""

EXCHANGES_MAX: Final = 16
"""Push-pulls under way at once. Further ones are queued."""

UNKNOWN_SENDERS_MAX: Final = 4
"""Senders that may be dialled within `EXCHANGE_TIMEOUT` and remain unknown."""


WARNINGS: Final = (
    "member.cannot_refute",
    "member.name_conflict",
    "member.no_room",
    "member.no_udp",
)
"""Events that need an operator's attention."""


class MembershipService:
    """Maintains the member list: joins the cluster, detects failures and leaves."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        member: MemberId,
        address: Address,
        clock: Clock,
        rng: Random,
        transport: Transport,
        rpc: RpcEndpoint,
        metrics: Metrics,
        scope: Scope,
        finder: Finder | None = None,
        needs_callback: bool = False,
    ) -> None:
        self._config = config
        self._finder = finder if finder is not None else Finder(config, metrics)
        self._clock = clock
        self._transport = transport
        self._rpc = rpc
        self._metrics, self._scope = metrics, scope
        secret = Credentials(config, transport).of_member()
        self._codec = PacketCodec(cluster_name=config.cluster_name, secret=secret)
        self._swim = Swim(_local_member(config, member, address), config, self._codec, rng)
        self._codec.is_member = lambda sender: self.member(MemberId(sender)) is not None
        self._driver: Driver[Event, Output] = Driver(
            self._swim,
            clock=clock,
            perform=self._perform,
            stalled=lambda seconds: self._driver.post(LoopStalled(seconds)),
            stall_threshold=config.gossip.probe_timeout,
        )
        self._subscribers: list[Callable[[], None]] = []
        self.note_listeners: list[Callable[[str, MemberId], None]] = []
        """Called with the name of each logged event, such as "member.suspect", and the member concerned."""
        self.gate: JoinGate | None = None
        """Set if `admit="ask"`."""
        self._joined = False
        self._exchanging: dict[Address, None] = {}
        self._queued: OrderedDict[Address, None] = OrderedDict()
        self._unknown_until: dict[MemberId, float] = {}
        """Unknown senders that were dialled, and when each may be dialled again."""
        self._refused: dict[Address, None] = {}
        self._joining_until: dict[MemberId, float] = {}
        """Nodes that have requested to join, and until when each is expected."""
        self._in_sync: set[Address] = set()
        """The addresses that have reported an equal member list since the members last changed."""
        self._disconnected: set[Address] = set()
        """The peers whose links have broken since they last reported an equal member list."""
        self._joiner = Joiner(
            config=config,
            needs_callback=needs_callback,
            swim=self._swim,
            finder=self._finder,
            refused=self._refused,
            clock=clock,
            rpc=rpc,
            scope=scope,
        )
        self._register()

    def _register(self) -> None:
        """Register the handlers and the gauges."""
        self._rpc.register(StreamPing, self._on_stream_ping)
        self._rpc.register(PushPull, self._on_push_pull)
        self._rpc.register(CompareMembers, self._on_compare)
        gauge, view = self._metrics.gauge, self._swim.view
        gauge("member.count", lambda: len(self.members()))
        for state in MemberState:
            gauge(f"member.count.{state.name.lower()}", partial(view.members.count, state))
        gauge("member.awareness", lambda: view.awareness.score)
        gauge("member.lag", lambda: view.local.lag)
        gauge("member.events_dropped", lambda: self._driver.dropped_count)

    # -- interface for other services --------------------------------------------------------

    def members(self) -> list[Member]:
        """Return the live members, oldest first, this one included."""
        return self._swim.view.members.live()

    @property
    def awaits_approval(self) -> bool:
        """Whether this member has found a cluster that has not admitted it."""
        return self.gate is not None and self.gate.is_waiting

    def local(self) -> Member:
        """Return the record of this member."""
        return self._swim.view.local

    def member(self, member: MemberId) -> Member | None:
        """Return the member with this id, even if it is dead, or None."""
        return self._swim.view.members.get(member)

    def peers(self) -> list[Address]:
        """Return the addresses that the settings and the last discovery have named, except this member's."""
        return self._swim.other_peers()

    def listing(self) -> Listing:
        """Return what `peers` and the discovery source name now."""
        listing = self._finder.listing(self._joiner.search.own_addresses)
        return msgspec.structs.replace(listing, awaits_contact=self._joiner.awaits_contact)

    def contact(self, address: Address) -> None:
        """Exchange member lists with a node that no list may name."""
        if self._joined:
            self._start_exchange(address)

    def joiners(self) -> dict[MemberId, float]:
        """Return the nodes that have just requested to join, with the instant until which each may."""
        now = self._clock.monotonic()
        return {one: until for one, until in self._joining_until.items() if now < until}

    def dead_addresses(self, listed: Collection[MemberId]) -> list[Address]:
        """Return the addresses of dead members; see `MemberList.dead_addresses`."""
        return self._swim.view.members.dead_addresses(listed)

    def names(self) -> list[str]:
        """Return the names of all known members, including dead ones."""
        return [member.name for member in self._swim.view.members.all()]

    def discard_dead(self) -> None:
        """Discard the members that are dead or have left, so that they can return only as new ones."""
        self._swim.view.reap(self._clock.monotonic(), -1.0)

    def other_addresses(self) -> list[Address]:
        """Return the addresses of the other live members."""
        return [member.address for member in self._swim.view.members.others()]

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each change of the live members or their leaving flags."""
        self._subscribers.append(callback)

    def receive_packet(self, source: Address, payload: bytes) -> None:
        """Handle a packet from the network. This member's own packets are ignored: they may be replays."""
        packet = self._codec.open(payload)
        if isinstance(packet, Drop):
            self._metrics.counter(f"packets.dropped.{packet.value}").add()
        elif self._joined and packet.sender != self.local().id:
            self._driver.post(PacketReceived(source, self._drop_untrusted_updates(source, packet)))

    def _drop_untrusted_updates(self, source: Address, packet: Packet) -> Packet:
        """Return the packet without its updates if the sender is unknown, and start a push-pull instead.

        Replay protection begins only with a sender's first packet. A replayed packet of a long-dead instance
        could be that first one, and its updates would revive the instance. A stream's handshake cannot be
        replayed.
        """
        known = self.member(MemberId(packet.sender)) is not None
        if known or not (self._codec.authenticates or self.gate):
            return packet
        self._metrics.counter("packets.unknown_sender").add()
        self._check_sender(MemberId(packet.sender), source)
        parts: list[Part] = [part for part in packet.parts if not isinstance(part, MemberUpdate)]
        return msgspec.structs.replace(packet, parts=parts)

    def _check_sender(self, sender: MemberId, source: Address) -> None:
        """Start a push-pull with an unknown sender, at a limited rate.

        An attacker who replays a packet chooses its source, and can forward the stream and keep it open.
        """
        now = self._clock.monotonic()
        recent = self._unknown_until = {
            one: until
            for one, until in self._unknown_until.items()
            if now < until and self.member(one) is None
        }
        if sender not in recent and len(recent) < UNKNOWN_SENDERS_MAX:
            recent[sender] = now + EXCHANGE_TIMEOUT
            self._start_exchange(source)

    def report_refused(self, address: Address) -> None:
        """Report a refused connection, which is evidence that the member at `address` is gone."""
        self._refused[address] = None
        if len(self._refused) > self._config.limits.members_max + len(self._swim.peers):
            del self._refused[next(iter(self._refused))]  # Joins and probes read only recent ones.
        if self._joined:
            self._driver.post(Refused(address))

    def report_lost(self, address: Address) -> None:
        """Report a broken link, so that the member at `address` is checked at once."""
        if self._joined:
            self._disconnected = {*self._disconnected, address}.intersection(self._swim.peers)
            self._driver.post(Refused(address))

    # -- lifecycle ---------------------------------------------------------------------------

    def resume_store(self, store: str) -> None:
        """Record that this member has the Raft logs of an earlier instance. Call it before `join`."""
        self._swim.view.members.set_local(resumed_store=store)

    async def join(
        self, timeout: float | None = None, *, now: Callable[[], float] | None = None
    ) -> bool:
        """Join the cluster through the known peers, or form a new one. Return True if it formed one.

        Waits up to `timeout` seconds for peers that do not respond, by default `join_timeout`.
        `now` measures that wait. It is the monotonic clock by default.
        A node whose `peers` or discovery name no other node briefly waits to be found.

        Raises:
            JoinRefusedError: a peer rejected this node, and none admitted it.
            UnavailableError: members are running, but none admitted this node or can connect to it.
            StorageMismatchError: another member runs with a copy of this one's Raft logs.
        """
        timeout = self._config.join_timeout if timeout is None else timeout
        lists = await self._joiner.run(timeout, now or self._clock.monotonic, self.gate)
        self._joined = True
        self._swim.join(lists, self._clock.monotonic())
        self._driver.flush()
        if not self._finder.is_constant:
            self._scope.spawn(self._keep_looking(), name="keep_looking")
        gossip = self._config.gossip
        if max(gossip.rejoin_interval, gossip.probe_interval) > REDIAL_INTERVAL:
            self._scope.spawn(self._redial_peers(), name="redial_peers")
        return not any(lists)

    async def _keep_looking(self) -> None:
        """Repeat the lookup until shutdown. SWIM contacts the peers that are not members."""
        interval = self._config.gossip.rejoin_interval
        hurries_until = self._clock.monotonic() + self._config.join_timeout
        while True:
            listing = self.listing()  # A new cluster cannot begin before its source lists somebody.
            is_awaited = listing.has_source and not listing.answer
            hurries = is_awaited and self._clock.monotonic() < hurries_until
            await asyncio.sleep(min(interval, FIRST_LOOKUP_INTERVAL) if hurries else interval)
            self._swim.peers = await self._finder.find()

    async def _redial_peers(self) -> None:
        """Contact the absent and the disconnected peers until shutdown.

        A restarted peer may not list this member. That peer soon stops waiting, and may begin a cluster.
        """
        while True:
            await asyncio.sleep(REDIAL_INTERVAL)
            present = {*self.other_addresses(), *self._in_sync} - self._disconnected
            for peer in self.peers():
                if self._joined and peer not in present:
                    self._start_exchange(peer)

    def announce_leaving(self) -> None:
        """Announce that this member is leaving and takes no new replicas."""
        self._swim.announce_leaving(self._clock.monotonic())
        self._driver.flush()

    async def leave(self) -> None:
        """Send leave messages and stop taking part in membership.

        The message also goes by stream. A busy member could otherwise find the port closed before it has
        read the packets, and declare this one dead.
        """
        for _ in range(LEAVE_ROUNDS):
            self._swim.leave(self._clock.monotonic())
            self._driver.flush()
            await asyncio.sleep(LEAVE_INTERVAL)
        await asyncio.gather(*map(self._send_leave, self.other_addresses()[:LEAVE_DIRECT_MAX]))
        self.close()

    async def _send_leave(self, address: Address) -> None:
        with suppress(CacheError):
            await self.send_record(address, timeout=LEAVE_RESPONSE_TIMEOUT)

    async def send_record(self, address: Address, *, timeout: float) -> None:
        """Send this member's own record by stream, and wait until the receiver has it.

        Raises:
            CacheError: the receiver did not confirm it.
        """
        message = PushPull(join=False, records=[self.local().to_record()])
        await self._rpc.call(address, message, timeout=timeout)

    def close(self) -> None:
        """Stop at once, without leave messages."""
        self._joined = False
        self._driver.close()

    # -- outputs of the machine --------------------------------------------------------------

    def _perform(self, output: Output) -> None:
        match output:
            case SendPacket(to, parts):
                local = self.local()
                packet = Packet(local.id, parts, to_tenths(local.lag))
                self._transport.send_packet(to, self._codec.sign(packet))
            case StreamProbe():
                self._scope.spawn(self._probe_by_stream(output), name="stream_probe")
            case StartExchange(address):
                self._start_exchange(address)
            case MembersChanged():
                self._in_sync.clear()
                for callback in self._subscribers:
                    callback()
            case Noted(event, member):
                self._metrics.counter(event).add()
                level = logging.WARNING if event in WARNINGS else logging.INFO
                logger.log(level, "%s member=%s by=%s", event, member, self.local().id)
                for listener in self.note_listeners:
                    listener(event, member)

    async def _probe_by_stream(self, probe: StreamProbe) -> None:
        self._refused.pop(probe.address, None)
        alive = gone = False
        try:
            request = StreamPing(target=probe.member)
            await self._rpc.call(probe.address, request, timeout=probe.timeout, anybody=True)
            alive = True
        except UnavailableError:
            gone = probe.address in self._refused
        except RemoteProtocolError:
            # Another instance has taken this address, unless a stale DNS answer has misled the link.
            gone = self._rpc.is_responsive(probe.address)
        except CacheError as error:
            logger.debug("member.stream_probe_failed member=%s error=%s", probe.member, error)
        self._driver.post(StreamProbed(probe.token, alive, gone))

    def _start_exchange(self, address: Address) -> None:
        """Start or queue an exchange. Absent peers go last, because many of them may be silent."""
        if address in self._exchanging:
            return
        if len(self._exchanging) < EXCHANGES_MAX:
            self._exchanging[address] = None
            self._scope.spawn(self._run_exchanges(address), name="exchange")
            return
        self._queued[address] = None
        if address not in self._swim.peers or self._swim.view.members.at(address):
            self._queued.move_to_end(address, last=False)

    async def _run_exchanges(self, address: Address) -> None:
        """Exchange member lists with `address`, and then with the queued addresses."""
        while True:
            try:
                await self._exchange(address)
            finally:
                self._exchanging.pop(address, None)
            if not (self._queued and self._joined):
                return
            address, _ = self._queued.popitem(last=False)
            self._exchanging[address] = None

    async def _exchange(self, address: Address) -> None:
        until = self._clock.monotonic() + EXCHANGE_TIMEOUT
        try:
            if self.gate is not None and not await self.gate.introduce(address):
                return
            request = CompareMembers(digest=self._swim.view.members.digest())
            compared = await self._rpc.call(
                address, request, timeout=EXCHANGE_TIMEOUT, anybody=True
            )
            if isinstance(compared, MembersCompared) and compared.equal:
                self._in_sync.add(address)
                self._disconnected.discard(address)
                self._metrics.counter("member.exchanges_spared").add()
                return
            message = PushPull(join=False, records=self._records())
            left = until - self._clock.monotonic()
            response = await self._rpc.call(address, message, timeout=left, anybody=True)
            if isinstance(response, PushPull):
                self._driver.post(Exchanged(response.records))
        except CacheError as error:
            logger.debug("member.exchange_failed address=%s error=%s", address, error)

    def _records(self) -> list[MemberRecord]:
        return [member.to_record() for member in self._swim.view.members.all()]

    # -- handlers ----------------------------------------------------------------------------

    def _on_stream_ping(self, message: StreamPing, peer: Peer) -> Reply:
        if message.target != self.local().id or not self._joined:
            raise RemoteProtocolError(f"{message.target} does not listen here")
        return Done()

    def _may_exchange(self, peer: Peer) -> bool:
        return self.gate is None or (peer.member is not None and self.gate.has_passed(peer.member))

    def _on_compare(self, message: CompareMembers, peer: Peer) -> Reply:
        if not self._joined:
            if peer.address and self._may_exchange(peer):
                self._joiner.search.note_caller(peer.address, self._clock.monotonic())
            raise UnavailableError("this member has not joined yet")
        return MembersCompared(equal=self._swim.view.agrees(message.digest))

    def _on_push_pull(self, message: PushPull, peer: Peer) -> Reply:
        if not self._may_exchange(peer):
            self._metrics.counter("member.not_admitted").add()
            return JoinVerdict("foreign")
        if message.join and peer.member is not None:
            self._joining_until = self.joiners()
            self._joining_until[peer.member] = self._clock.monotonic() + JOIN_SECONDS
        if not self._joined and message.join:
            return self._joiner.looking()
        if not self._joined:
            raise UnavailableError("this member has not joined yet")
        if message.join and self._swim.view.left:
            raise UnavailableError("this member has left")
        if not message.join:
            self._driver.post(Exchanged(message.records))
        return PushPull(join=message.join, records=self._records())


def _local_member(config: ClusterConfig, member: MemberId, address: Address) -> Member:
    """Return this member's first record."""
    return Member(
        id=member,
        address=address,
        weight=config.weight if config.data else 0,
        host=config.host,
        zone=config.zone,
        tags=config.tags,
        votes=config.data if config.consistent.votes is None else config.consistent.votes,
    )
