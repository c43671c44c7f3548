"""The state machine of SWIM with Lifeguard: probes, timers and the contents of packets. Pure.

A member pings one other member per probe interval. If the ack is late, it also probes through relays and over
a stream. Without a response by the end of the interval, it suspects the target. Timeouts grow with the local
health score (failed probes, accusations, stalls) and with the lag that the target reports (`lag.py`).

A late probe of a member on another host also probes that host's other members, its neighbours. If none
responds, they become suspects together. Separate probes would need many intervals to detect a dead host.
The same holds for the members of a silent container, on any host.

Source: Das et al., SWIM, DSN 2002, §3-4; Dadgar et al., Lifeguard, DSN 2018, §3.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import GENERATION_SEPARATOR, Address, MemberId
from cache.cluster.membership.gossip import RETENTION_FACTOR, MemberView
from cache.cluster.membership.lag import Lag, extra_wait, from_tenths
from cache.cluster.membership.members import SENIORITY_MAX, Member, MemberState
from cache.cluster.membership.messages import MemberRecord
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
from cache.cluster.membership.packets import (
    Ack,
    MemberUpdate,
    Nack,
    PacketCodec,
    Part,
    Ping,
    PingRequest,
)

JOIN_EXCHANGES: Final = 2
"""Number of members with which a member exchanges its list as soon as it has joined."""

SECOND_EXCHANGE_DELAY: Final = 1.0
"""Minimum seconds from joining to a second push-pull, which makes up for a lost update."""

NACK_SHARE: Final = 0.8
"""Fraction of the probe timeout after which a relay sends a `Nack`."""

NO_UDP_PROBES: Final = 5
"""Consecutive probes of one member that succeed only by stream, after which a warning is logged."""

RELAYS_MAX: Final = 1024
"""Probes relayed for others at once; further requests are ignored."""

NEW_MEMBERS_MAX: Final = 64
"""Unknown members accepted per packet: twice what fits the default size. Later packets bring the rest."""

SEQUENCE_BITS: Final = 16
"""Width of a ping's sequence number. An old number has long been invalid when the counter wraps."""


@dataclass(slots=True)
class Probe:
    """The probe under way."""

    sequence: int
    target: Member
    late_at: float
    ends_at: float
    acked: bool = False
    has_used_relays: bool = False
    nacks_missing: int = 0
    relays: dict[MemberId, None] = field(default_factory=dict)
    """The relays of this probe. Only their acks and the target's count."""
    silent_neighbours: dict[MemberId, Member] = field(default_factory=dict)
    """The other members of the target's host, while that is silent."""

    def note_response(self, member: MemberId) -> None:
        """Record a response of `member`. If it is a neighbour, its host is not silent."""
        if member in self.silent_neighbours:
            self.silent_neighbours = {}


@dataclass(slots=True)
class Relay:
    """A ping sent on behalf of another member."""

    source: Address
    target: MemberId
    sequence: int
    nack_at: float
    ends_at: float
    nacked: bool = False


@dataclass(slots=True)
class _Timers:
    probe_at: float = math.inf
    gossip_at: float = math.inf
    exchange_at: float = math.inf
    second_exchange_at: float = math.inf
    rejoin_at: float = math.inf


@dataclass(slots=True)
class _Verification:
    """A stream probe whose refusal means that the member is gone."""

    member: MemberId
    address: Address
    rival: MemberUpdate | None = None
    """News of another instance at the address, which applies if the member is gone."""


class Swim:
    """The membership machine of one member."""

    def __init__(
        self, local: Member, config: ClusterConfig, codec: PacketCodec, rng: Random
    ) -> None:
        self.view = MemberView(local, config, codec, rng)
        self.peers: Sequence[Address] = config.peers
        """Addresses that are contacted periodically while they are not members."""
        self._gossip = config.gossip
        self._rng = rng
        self._sequence = rng.getrandbits(SEQUENCE_BITS)
        self._probe: Probe | None = None
        self._relays: dict[int, Relay] = {}
        self._streams: dict[int, _Verification] = {}
        self._undecided: dict[Address, MemberUpdate] = {}
        """Withheld updates whose probe got no response. Each probe interval checks them again."""
        self._stream_only_counts: dict[MemberId, int] = {}
        """The number of each member's consecutive probes that have succeeded only by stream."""
        self._timers = _Timers()
        self._lag = Lag()

    # -- machine contract --------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Arm the timers; call once this member's record is final."""
        interval = self._gossip.probe_interval
        self._timers.probe_at = now + self._rng.uniform(0, interval)
        self._timers.gossip_at = now + self._rng.uniform(0, self._gossip.gossip_interval)
        self._timers.exchange_at = now + self._exchange_interval()
        self._timers.second_exchange_at = now + SECOND_EXCHANGE_DELAY * self._rng.uniform(1, 2)
        self._timers.rejoin_at = now + self._rejoin_interval()

    def handle(self, event: Event, now: float) -> None:
        """Apply one event. Events after leaving are ignored."""
        if self.view.left:
            return
        match event:
            case PacketReceived(source, packet):
                sender = MemberId(packet.sender)
                self.view.members.set_lag(sender, from_tenths(packet.lag_tenths))
                self._on_packet(source, sender, packet.parts, now)
            case StreamProbed(token, alive, gone):
                self._on_stream(token, alive=alive, gone=gone, now=now)
            case Exchanged(records):
                self._merge(records, now)
            case Refused(address):
                self._on_refused(address, now)
            case LoopStalled(seconds):
                self.view.awareness.add(1)
                self._lag.note(seconds, now)

    def tick(self, now: float) -> None:
        """Run the timers that are due."""
        if self.view.left:
            return
        if (lag := self._lag.worst(now)) != self.view.local.lag:
            self.view.members.set_local(lag=lag)
        self._tick_probe(now)
        self._tick_relays(now)
        self.view.expire_suspicions(now)
        timers = self._timers
        if now >= timers.gossip_at:
            timers.gossip_at = self._next_gossip(now)
            self.view.gossip_round(now)
        if now >= timers.second_exchange_at:
            timers.second_exchange_at = math.inf
            self._exchange()
        if now >= timers.exchange_at:
            timers.exchange_at = now + self._exchange_interval()
            self._exchange()
        if now >= timers.rejoin_at:
            timers.rejoin_at = now + self._rejoin_interval()
            self._rejoin(now)

    def _next_gossip(self, now: float) -> float:
        """Return the time of the next gossip round, keeping this member's own phase.

        Counting from `now` would synchronise all members, because an update reaches them within milliseconds.
        A member that missed the update would then wait a whole interval.
        """
        interval, beat = self._gossip.gossip_interval, self._timers.gossip_at
        return beat + interval * (1 + (now - beat) // interval)

    def next_deadline(self) -> float | None:
        """Return the instant of the next timer."""
        if self.view.left:
            return None
        timers = self._timers
        instants = [timers.exchange_at, timers.second_exchange_at, timers.rejoin_at]
        if len(self.view.broadcasts):
            instants.append(timers.gossip_at)
        if self._probe is None or self._probe.acked:
            instants.append(timers.probe_at)
        else:
            instants.append(self._probe.ends_at)
            if not self._probe.has_used_relays:
                instants.append(self._probe.late_at)
        instants += [r.ends_at if r.nacked else r.nack_at for r in self._relays.values()]
        if (suspicion := self.view.next_suspicion()) is not None:
            instants.append(suspicion)
        soonest = min(instants)
        return None if soonest == math.inf else soonest

    def take_outputs(self) -> list[Output]:
        """Return and clear the pending outputs."""
        outputs, self.view.outputs = self.view.outputs, []
        return outputs

    # -- joining and leaving -----------------------------------------------------------------

    def other_peers(self) -> list[Address]:
        """Return `peers` without this member's address."""
        return [peer for peer in self.peers if peer != self.view.local.address]

    def join(self, lists: Sequence[Sequence[MemberRecord]], now: float) -> None:
        """Start as the youngest member of the cluster that the peers' member `lists` describe.

        The longest list comes first. Without a list, this member forms a cluster.
        """
        view = self.view
        records = [record for one in lists for record in one]
        highest = max((record.seniority for record in records), default=0)
        view.members.set_local(seniority=min(1 + highest, SENIORITY_MAX))
        self.start(now)
        if lists:
            view.adopt(lists[0], now)
        self._merge(records, now)  # Gossip the records in which the lists differ.
        view.announce(now)
        for member in view.members.others()[:JOIN_EXCHANGES]:
            view.outputs.append(StartExchange(member.address))

    def announce_leaving(self, now: float) -> None:
        """Announce that this member is leaving and takes no new replicas."""
        self.view.announce(now, leaving=True)
        self.view.outputs.append(MembersChanged())

    def leave(self, now: float) -> None:
        """Send leave messages and stop all timers."""
        self.view.leave(now)
        self._timers = _Timers()
        self._probe = None

    # -- packets -----------------------------------------------------------------------------

    def _on_packet(self, source: Address, sender: MemberId, parts: list[Part], now: float) -> None:
        new_count, is_doubted = 0, False
        pings = [part for part in parts if isinstance(part, Ping)]
        for part in parts:
            match part:
                case MemberUpdate(record):
                    if record.id == self.view.local.id and record.state != MemberState.ALIVE:
                        is_doubted = True
                    new_count += self.view.members.get(MemberId(record.id)) is None
                    if new_count <= NEW_MEMBERS_MAX and not self._withhold(part, sender):
                        self.view.receive(part, now)
                case Ping():
                    if part is pings[0]:
                        self._on_pings(pings, source, sender)
                case PingRequest():
                    self._on_ping_request(part, source, now)
                case Ack():
                    self._on_ack(part, sender)
                case Nack():
                    self._on_nack(part, sender)
        self._correct_sender(sender, source, is_doubted=is_doubted)

    def _merge(self, records: Sequence[MemberRecord], now: float) -> None:
        """Merge member lists one record at a time, because two lists may disagree about an address."""
        for record in records:
            if not self._withhold(MemberUpdate(record, record.id)):
                self.view.merge([record], now)

    def _withhold(self, update: MemberUpdate, sender: MemberId | None = None) -> bool:
        """Return whether an update must not apply now, because it may report a former instance as alive.

        Seniorities restart with a cluster, so they cannot order the instances at one address. Otherwise:

        1. A member is paused, and all others restart at their addresses.
        2. It resumes, and reports their former instances as alive.
        3. These count as newer, so the running members declare each other dead.
        4. The resumed member ignores the running ones, because they count as older.

        So a probe of the known instance decides, unless a newer one reports itself.
        A probe without a response decides nothing, because a short stall or a broken link causes that, too.
        """
        members, record = self.view.members, update.record
        if members.get(MemberId(record.id)) is not None or record.state > MemberState.SUSPECT:
            return False
        if record.address == members.local.address:
            return True
        known = members.at(Address(record.address))
        if known is None or (record.id == sender and record.seniority > known.seniority):
            return False
        if not any(one.member == known.id and one.rival for one in self._streams.values()):
            token = self._next_sequence()
            self._probe_by_stream(known, token, self._gossip.probe_timeout)
            self._streams[token].rival = update
        return True

    def _check_undecided(self, now: float) -> None:
        """Repeat the probes that decided nothing, or apply an update if the known instance has died since."""
        undecided, self._undecided = self._undecided, {}
        for update in undecided.values():
            if not self._withhold(update):
                self.view.receive(update, now)

    def _correct_sender(self, sender: MemberId, source: Address, *, is_doubted: bool) -> None:
        """Notify a sender that it is suspect or dead here, and refute its accusation of this member.

        Gossip may not deliver either, because each side considers the other dead or soon will. An accusation
        that was already refuted shows that the sender missed the refutation.
        """
        member = self.view.members.get(sender)
        if member is None or member.address != source:
            return
        if member.state is not MemberState.ALIVE:
            update = MemberUpdate(record=member.to_record(), accuser=self.view.local.id)
            self.view.outputs.append(SendPacket(source, [update]))
        if is_doubted:
            local = self.view.local
            self.view.outputs.append(
                SendPacket(source, [MemberUpdate(local.to_record(), local.id)])
            )

    def _on_pings(self, pings: list[Ping], source: Address, sender: MemberId) -> None:
        """Acknowledge all pings of a packet in a single packet."""
        own = (self.view.local.id, _instance_of(self.view.local.id))
        if acks := [Ack(sequence=ping.sequence) for ping in pings if ping.target in own]:
            known = self.view.members.get(sender)
            # Only members get updates, so that a response to an unknown sender amplifies nothing.
            news = (
                self.view.take_updates(16) if known is not None and known.address == source else []
            )
            self.view.outputs.append(SendPacket(source, [*acks, *news]))

    def _on_ping_request(self, request: PingRequest, source: Address, now: float) -> None:
        target = self.view.members.get(MemberId(request.target))
        if target is None or target.id == self.view.local.id or len(self._relays) >= RELAYS_MAX:
            return
        sequence, timeout = self._next_sequence(), self._gossip.probe_timeout
        self._relays[sequence] = Relay(
            source, target.id, request.sequence, now + NACK_SHARE * timeout, now + 4 * timeout
        )
        self.view.send(target, Ping(sequence=sequence, target=_instance_of(target.id)))

    def _on_ack(self, ack: Ack, sender: MemberId) -> None:
        relay = self._relays.get(ack.sequence)
        if relay is not None and relay.target == sender:
            del self._relays[ack.sequence]
            self.view.outputs.append(SendPacket(relay.source, [Ack(sequence=relay.sequence)]))
        probe = self._probe
        if probe is not None and probe.sequence == ack.sequence and not probe.acked:
            if sender == probe.target.id or sender in probe.relays:
                probe.acked = True
                self.view.awareness.add(-1)
                self._stream_only_counts.pop(probe.target.id, None)

    def _on_nack(self, nack: Nack, sender: MemberId) -> None:
        probe = self._probe
        if probe is not None and probe.sequence == nack.sequence:
            probe.nacks_missing -= 1
            probe.note_response(sender)

    def _tick_relays(self, now: float) -> None:
        for sequence, relay in list(self._relays.items()):
            if now >= relay.ends_at:
                del self._relays[sequence]
            elif now >= relay.nack_at and not relay.nacked:
                relay.nacked = True
                nack = Nack(sequence=relay.sequence)
                self.view.outputs.append(SendPacket(relay.source, [nack]))

    # -- probing -----------------------------------------------------------------------------

    def _tick_probe(self, now: float) -> None:
        probe = self._open_probe()
        if probe is not None:
            if now >= probe.late_at and not probe.has_used_relays:
                self._probe_through_relays(probe)
            if now < probe.ends_at:
                return  # The probe of a lagging target may outlast the probe interval.
            self._fail_probe(probe, now)
        if now >= self._timers.probe_at:
            self._check_undecided(now)
            self._start_probe(now)

    def _open_probe(self) -> Probe | None:
        """Return the pending probe, unless its target has left or died since it began."""
        probe = self._probe
        if probe is None or probe.acked:
            return None
        target = self.view.members.get(probe.target.id)
        if target is None or not target.live:
            self._probe = None
        return self._probe

    def _start_probe(self, now: float) -> None:
        awareness, gossip = self.view.awareness, self._gossip
        interval = awareness.scale(gossip.probe_interval)
        self._timers.probe_at = now + interval
        if (local := self.view.local).leaving:
            # A short cut can swallow all gossip of the announcement, and the leave waits for the others.
            self.view.broadcast(local, local.id, now)
        target = self.view.members.next_probe()
        if target is None:
            self._probe = None
            return
        sequence = self._next_sequence()
        # A timer that was `lag` late means a stall of up to `lag + interval`, the longest gap between timers.
        longer = extra_wait(target.lag, gossip.probe_interval)
        late_at = now + awareness.scale(gossip.probe_timeout) + longer
        self._probe = Probe(sequence, target, late_at, now + interval + longer)
        parts: list[Part] = [Ping(sequence=sequence, target=_instance_of(target.id))]
        if target.state is MemberState.SUSPECT:  # Let it refute at once (Lifeguard's buddy).
            parts.insert(0, MemberUpdate(record=target.to_record(), accuser=self.view.local.id))
        self.view.send(target, *parts)

    def _probe_through_relays(self, probe: Probe) -> None:
        probe.has_used_relays = True
        relays = self.view.members.sample(self._gossip.indirect_probes, probe.target.id)
        probe.nacks_missing = len(relays)
        probe.relays = dict.fromkeys(relay.id for relay in relays)
        for relay in relays:
            request = PingRequest(probe.sequence, probe.target.id, probe.target.address)
            self.view.send(relay, request)
        timeout = probe.ends_at - probe.late_at
        self._probe_by_stream(probe.target, probe.sequence, timeout)
        for neighbour in self.view.members.neighbours(probe.target):
            # Streams also reach a host whose firewall drops packets.
            self._probe_by_stream(neighbour, self._next_sequence(), timeout)
            probe.silent_neighbours[neighbour.id] = neighbour

    def _probe_by_stream(self, member: Member, token: int, timeout: float) -> None:
        self._streams[token] = _Verification(member.id, member.address)
        self.view.outputs.append(
            StreamProbe(token, member.id, member.address, max(timeout, self._gossip.probe_timeout))
        )

    def _fail_probe(self, probe: Probe, now: float) -> None:
        self._probe = None
        # Missing nacks suggest that the fault is local (Lifeguard), unless the target's host is silent.
        missing = probe.nacks_missing - sum(one in probe.relays for one in probe.silent_neighbours)
        has_relays = self.view.members.count_live() > 2
        self.view.awareness.add(max(0, missing) if has_relays else 1)
        self._accuse(probe.target.id, now)
        if self.view.awareness.score == 0:  # Otherwise the silence may be this member's fault.
            for neighbour in probe.silent_neighbours:
                if not self._may_stall_too_long(neighbour, probe):
                    self._accuse(neighbour, now)

    def _may_stall_too_long(self, neighbour: MemberId, probe: Probe) -> bool:
        """Return whether a stall like the neighbour's recent ones could outlast `probe` and a suspicion.

        Such a neighbour needs its own probe, which allows for its lag.
        """
        member = self.view.members.get(neighbour)
        return member is not None and member.lag > probe.target.lag + self.view.shortest_suspicion()

    def _accuse(self, accused: MemberId, now: float) -> None:
        """Suspect a member, or confirm its suspicion."""
        member = self.view.members.get(accused)
        if member is not None and member.state is MemberState.ALIVE:
            self.view.suspect(member, self.view.local.id, now)
        elif member is not None and member.state is MemberState.SUSPECT:
            suspicion = self.view.suspicions.get(member.id)
            if suspicion is not None and self.view.confirm(suspicion, self.view.local.id, now):
                self.view.broadcast(member, self.view.local.id, now)

    def _on_stream_only(self, probed: _Verification) -> None:
        """Exchange lists with a member that has responded only by stream, because gossip may be lost, too.

        A coordinator without UDP would otherwise miss a leave, and move no partition before it ends.
        """
        view, counts = self.view, self._stream_only_counts
        view.outputs += [Noted("member.stream_only", probed.member), StartExchange(probed.address)]
        counts[probed.member] = counts.get(probed.member, 0) + 1
        if counts[probed.member] == NO_UDP_PROBES:
            view.outputs.append(Noted("member.no_udp", probed.member))
        self._stream_only_counts = {one: n for one, n in counts.items() if view.members.get(one)}

    def _on_stream(self, token: int, *, alive: bool, gone: bool, now: float) -> None:
        verification = self._streams.pop(token, None)
        if verification is None:
            return
        if alive:
            probe = self._probe
            if probe is not None and probe.sequence == token and not probe.acked:
                probe.acked = True
                self._on_stream_only(verification)
            elif probe is not None:
                probe.note_response(verification.member)
            return
        rival = verification.rival
        if rival is not None and gone:
            self.view.receive(rival, now)
        elif rival is not None:
            self._undecided[verification.address] = rival
        member = self.view.members.get(verification.member)
        if gone and member is not None and member.live:
            if self.view.trusts_refusals(member.id, now):
                self.view.declare_dead_on_refusal(member, now)
                if rival is not None:  # It counted as the older instance.
                    self.view.receive(rival, now)

    def _on_refused(self, address: Address, now: float) -> None:
        """Probe a member whose stream was refused. A second refusal declares it dead."""
        member = self.view.members.at(address)
        if member is None or not self.view.trusts_refusals(member.id, now):
            return
        if any(v.member == member.id for v in self._streams.values()):
            return
        self._probe_by_stream(member, self._next_sequence(), self._gossip.probe_timeout)

    def _next_sequence(self) -> int:
        self._sequence = (self._sequence + 1) % 2**SEQUENCE_BITS
        return self._sequence

    # -- full exchanges ----------------------------------------------------------------------

    def _exchange_interval(self) -> float:
        count = self.view.members.count_live()
        stretch = 1 if count <= 32 else math.ceil(math.log2(count) - 5) + 1
        return self._gossip.push_pull_interval * stretch * self._rng.uniform(0.9, 1.1)

    def _rejoin_interval(self) -> float:
        return self._gossip.rejoin_interval * self._rng.uniform(0.8, 1.2)

    def _exchange(self) -> None:
        for member in self.view.members.sample(1):
            self.view.outputs.append(StartExchange(member.address))

    def _rejoin(self, now: float) -> None:
        """Contact the peers that are not members, and one dead member. This heals network splits."""
        members = self.view.members
        self.view.reap(now, RETENTION_FACTOR * self._gossip.gossip_to_dead_time)
        reached = dict.fromkeys(member.address for member in members.live())
        wanted = [peer for peer in self.peers if peer not in reached]
        dead = [m.address for m in members.all() if m.state is MemberState.DEAD]
        if dead := [address for address in dead if address not in reached]:
            wanted.append(self._rng.choice(dead))
        self.view.outputs.extend(StartExchange(address) for address in dict.fromkeys(wanted))


def _instance_of(member: MemberId) -> str:
    """Return the instance suffix of a member id, which is enough to identify the target of a ping."""
    return member.rpartition(GENERATION_SEPARATOR)[2]
