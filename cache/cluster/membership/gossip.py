"""Applies membership updates to the member list, tracks suspicions, and gossips the changes. Pure.

The rules are those of SWIM and Lifeguard, with four additions:

- A newer instance at an address proves the older one dead. `Swim` first checks what others report about it.
- A member declared dead that still sends packets is notified, so that it can refute.
- A death learnt by push-pull counts only as a suspicion.
- A wrong update about this member is refuted at once.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from random import Random
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import MemberId
from cache.cluster.membership.broadcasts import Broadcasts, retransmit_limit
from cache.cluster.membership.members import (
    INCARNATION_JUMP_MAX,
    INCARNATION_MAX,
    Member,
    MemberList,
    MemberState,
    member_from_record,
    supersedes,
)
from cache.cluster.membership.messages import MemberRecord
from cache.cluster.membership.outputs import MembersChanged, Noted, Output, SendPacket
from cache.cluster.membership.packets import MemberUpdate, PacketCodec, Part
from cache.cluster.membership.suspicion import Awareness, Suspicion, suspicion_timeout

SMALL_CLUSTER: Final = 8
"""Cluster size up to which each gossip round goes to all members."""

LEAVE_DIRECT_MAX: Final = 16
"""Cluster size up to which a leave message goes directly to all members."""

CONFIRMATIONS: Final = 3
"""Independent accusers that shorten a suspicion to its minimum."""

REFUSAL_DISTRUST: Final = 60.0
"""Seconds for which refused connections are ignored after a member refuted a death that was based on one."""

RETENTION_FACTOR: Final = 20
"""A dead or departed member is kept for this many times `gossip_to_dead_time`, to reconnect to it."""


class MemberView:
    """One member's view of the cluster: the member list, suspicions and updates to send."""

    def __init__(
        self, local: Member, config: ClusterConfig, codec: PacketCodec, rng: Random
    ) -> None:
        self.config = config
        self.gossip = config.gossip
        self.rng = rng
        self.members = MemberList(local, rng, members_max=config.limits.members_max)
        self.awareness = Awareness(config.gossip.awareness_max)
        self.broadcasts = Broadcasts(codec.size)
        self.outputs: list[Output] = []
        self.suspicions: dict[MemberId, Suspicion] = {}
        self._codec = codec
        self._refusal_deaths: dict[MemberId, None] = {}
        self._distrusted_until: dict[MemberId, float] = {}
        self._adopting = False
        self.left = False

    @property
    def local(self) -> Member:
        """The record of this member."""
        return self.members.local

    # -- sending -----------------------------------------------------------------------------

    def part_budget(self) -> int:
        """Return the bytes a packet has for parts."""
        return self.gossip.packet_bytes_max - self._codec.overhead_bytes - len(self.local.id)

    def take_updates(self, used_bytes: int = 0) -> list[Part]:
        """Return the updates to put into the next packet."""
        count = self.members.count_live()
        limit = retransmit_limit(self.gossip.retransmit_multiplier, count)
        if count <= SMALL_CLUSTER:  # Each round goes to everybody: allow two rounds.
            limit = max(limit, 2 * count)
        return list(self.broadcasts.take(budget_bytes=self.part_budget() - used_bytes, limit=limit))

    def send(self, to: Member, *parts: Part) -> None:
        """Send parts to a member, and fill the packet with queued updates."""
        used = sum(self._codec.size(part) for part in parts)
        self.outputs.append(SendPacket(to.address, [*parts, *self.take_updates(used)]))

    def gossip_round(self, now: float) -> None:
        """Send queued updates to a few live members, and to one that died recently."""
        if not len(self.broadcasts):
            return
        dead = self.members.recently_dead(now, self.gossip.gossip_to_dead_time)
        fanout = self.gossip.gossip_fanout
        others = self.members.count_live() - 1
        count = others if others < SMALL_CLUSTER else fanout
        targets = self.members.sample(count)
        if dead:
            targets.append(self.rng.choice(dead))
        for target in targets:
            if not len(self.broadcasts):
                return
            self.outputs.append(SendPacket(target.address, self.take_updates()))

    def broadcast(self, member: Member, accuser: MemberId, now: float) -> None:
        """Queue an update about a member and start a gossip round at once."""
        if self._adopting:
            return
        update = MemberUpdate(record=member.to_record(), accuser=accuser)
        if self._codec.size(update) > self.part_budget():
            self.outputs.append(Noted("member.record_too_large", member.id))
            return
        self.broadcasts.put(member.id, update)
        self.gossip_round(now)

    # -- receiving ---------------------------------------------------------------------------

    def receive(self, update: MemberUpdate, now: float) -> None:
        """Validate and apply one membership update."""
        if self._is_old(update.record):
            return
        news = member_from_record(update.record)
        if news is None:
            self.outputs.append(Noted("member.implausible", MemberId(update.record.id[:64])))
            return
        self.learn(news, MemberId(update.accuser), now)

    def adopt(self, records: Iterable[MemberRecord], now: float) -> None:
        """Merge the members of the cluster being joined, without gossiping what all of them know.

        Gossip would cost three packets per member, and each packet from an unknown sender makes its receiver
        request the whole list (`MembershipService._drop_untrusted_updates`).
        """
        self._adopting = True
        self.merge(records, now)
        self._adopting = False

    def merge(self, records: Iterable[MemberRecord], now: float) -> None:
        """Merge the full member list of another member."""
        for record in records:
            if self._is_old(record):
                continue
            news = member_from_record(record)
            if news is None:
                continue
            if news.state is MemberState.DEAD and news.id != self.local.id:
                if self.members.get(news.id) is None:
                    continue  # A member that was never known here need not be declared dead again.
                news = replace(news, state=MemberState.SUSPECT)
            # This member observed nothing, so it is not the accuser. Otherwise each exchange would add an
            # "independent" confirmation of one unhealthy member's suspicion. All exchanges count as one.
            self.learn(news, news.id, now)

    def agrees(self, digest: int) -> bool:
        """Return whether a push-pull with a member whose view has `digest` would change nothing.

        Always False during a suspicion, because the other member's equal view confirms it.
        """
        return not self.suspicions and digest == self.members.digest()

    def _is_old(self, record: MemberRecord) -> bool:
        """Return whether a record contains nothing new. Most do not, and need no validation."""
        known = self.members.get(MemberId(record.id))
        if known is None or record.state == MemberState.LEFT or record.id == self.local.id:
            return False  # Records about this member are always processed.
        if known.state is MemberState.SUSPECT and record.state == MemberState.SUSPECT:
            return record.incarnation < known.incarnation  # An equal incarnation may confirm.
        return (record.incarnation, record.state) <= (known.incarnation, known.state)

    def learn(self, news: Member, accuser: MemberId, now: float) -> None:
        """Apply `news` if it supersedes the known record or confirms a suspicion."""
        known = self.members.get(news.id)
        if known is None:
            if news.live:
                self._add(news, accuser, now)
            return
        if news.incarnation - known.incarnation > INCARNATION_JUMP_MAX:
            self.outputs.append(Noted("member.implausible", news.id))
            return
        if news.id == self.local.id:
            self._refute(news, now)
        elif supersedes(news, known):
            self._apply(news, known, accuser, now)
        elif news.state is MemberState.SUSPECT and known.state is MemberState.SUSPECT:
            suspicion = self.suspicions.get(news.id)
            same = news.incarnation == known.incarnation
            if suspicion is not None and same and self.confirm(suspicion, accuser, now):
                self.broadcast(known, accuser, now)

    def _add(self, news: Member, accuser: MemberId, now: float) -> None:
        older = self.members.at(news.address)
        if older is not None and (news.seniority, news.id) < (older.seniority, older.id):
            return  # A late update about an earlier instance at this address.
        if not self.members.put(replace(news, state=MemberState.ALIVE), now):
            self.outputs.append(Noted("member.no_room", news.id))
            return
        if older is not None:  # Only one process can listen there, so the older instance is dead.
            self.declare_dead(older, self.local.id, now)
        if self.members.namesake(news) is not None:  # Allowed, but probably a mistake.
            self.outputs.append(Noted("member.name_conflict", news.id))
        self.outputs += [Noted("member.joined", news.id), MembersChanged()]
        self.broadcast(replace(news, state=MemberState.ALIVE), accuser, now)
        if news.state is MemberState.SUSPECT:
            self.suspect(news, accuser, now)

    def _apply(self, news: Member, known: Member, accuser: MemberId, now: float) -> None:
        match news.state:
            case MemberState.ALIVE:
                self._revive(news, known, now)
            case MemberState.SUSPECT:
                self.suspect(news, accuser, now)
            case MemberState.DEAD:
                self.declare_dead(replace(known, incarnation=news.incarnation), accuser, now)
            case MemberState.LEFT:
                self._mark_left(replace(known, incarnation=news.incarnation), accuser, now)

    def _revive(self, news: Member, known: Member, now: float) -> None:
        self.suspicions.pop(news.id, None)
        self.members.put(news, now)
        if known.state is not MemberState.ALIVE:
            self.outputs.append(Noted("member.refuted", news.id))
        if self._refusal_deaths.pop(news.id, self) is not self:
            self._distrusted_until[news.id] = now + REFUSAL_DISTRUST
        if not known.live or _visible(known) != _visible(news):
            self.outputs.append(MembersChanged())
        self.broadcast(news, news.id, now)

    def _refute(self, news: Member, now: float) -> None:
        """Refute a wrong update about this member by raising the incarnation."""
        local = self.local
        if self.left or news.incarnation < local.incarnation:
            return
        if news.incarnation >= INCARNATION_MAX:
            if news.state is not MemberState.ALIVE:
                self.outputs.append(Noted("member.cannot_refute", local.id))
            return
        same = news.incarnation == local.incarnation
        if news.state is MemberState.ALIVE and same and _visible(news) == _visible(local):
            return
        if news.state is not MemberState.ALIVE:
            self.awareness.add(1)
            self.outputs.append(Noted("member.refuting", local.id))
        self.broadcast(self.members.set_local(incarnation=news.incarnation + 1), local.id, now)

    def announce(self, now: float, **changes: object) -> None:
        """Change this member's record and gossip it."""
        changes.setdefault("incarnation", self.local.incarnation + 1)
        self.broadcast(self.members.set_local(**changes), self.local.id, now)

    # -- suspicion and death -----------------------------------------------------------------

    def suspect(self, member: Member, accuser: MemberId, now: float) -> None:
        """Mark a member as suspect and start a new suspicion timer."""
        suspected = replace(member, state=MemberState.SUSPECT)
        known = self.members.get(member.id)
        if known is not None and not known.live:  # It has refuted an earlier death.
            self.outputs.append(MembersChanged())
        self.members.put(suspected, now)
        count = self.members.count_live()
        shortest = self.shortest_suspicion()
        # With too few members to confirm, waiting for confirmations would only delay.
        needed = CONFIRMATIONS if count - 2 >= CONFIRMATIONS else 0
        self.suspicions[member.id] = Suspicion(
            accuser,
            needed=needed,
            shortest=shortest,
            longest=shortest * self.gossip.suspicion_max_multiplier,
            now=now,
        )
        if needed and accuser != self.local.id and self.awareness.score == 0:
            # In the normal probe order, a suspicion would often outlast `shortest` for lack of accusers.
            # So some receivers probe the suspect next: on average twice as many as are needed.
            if self.rng.random() * (count - 2) < 2 * needed:
                self.members.probe_next(member.id)
        self.outputs.append(Noted("member.suspect", member.id))
        self.broadcast(suspected, accuser, now)

    def shortest_suspicion(self) -> float:
        """Return the seconds that a suspect has to refute, however many members accuse it."""
        gossip, count = self.gossip, self.members.count_live()
        return suspicion_timeout(gossip.suspicion_multiplier, count, gossip.probe_interval)

    def confirm(self, suspicion: Suspicion, accuser: MemberId, now: float) -> bool:
        """Add an accuser to a suspicion. Return whether it counted.

        A member with a bad health score gives the suspect one more probe timeout to refute, because:

        1. The traffic of some members is delayed, so they suspect others.
        2. The delay ends, and all their accusations arrive in one burst.
        3. Together they make the oldest suspicion overdue, just before the refutations arrive.
        """
        awareness = self.awareness
        grace = awareness.scale(self.gossip.probe_timeout) if awareness.score else 0.0
        return suspicion.confirm(accuser, now, grace=grace)

    def declare_dead(self, member: Member, accuser: MemberId, now: float) -> None:
        """Declare a member dead."""
        dead = replace(member, state=MemberState.DEAD)
        self.suspicions.pop(member.id, None)
        self.members.put(dead, now)
        self.outputs += [Noted("member.dead", member.id), MembersChanged()]
        self.broadcast(dead, accuser, now)
        # If the member is alive and receives this, it refutes.
        update = MemberUpdate(record=dead.to_record(), accuser=accuser)
        self.outputs.append(SendPacket(dead.address, [update]))

    def declare_dead_on_refusal(self, member: Member, now: float) -> None:
        """Declare a member dead because nobody listens at its address any more."""
        self._refusal_deaths[member.id] = None
        self.outputs.append(Noted("member.not_listening", member.id))
        self.declare_dead(member, self.local.id, now)

    def trusts_refusals(self, member: MemberId, now: float) -> bool:
        """Whether refused streams are evidence against this member."""
        return now >= self._distrusted_until.get(member, -1.0)

    def _mark_left(self, member: Member, accuser: MemberId, now: float) -> None:
        gone = replace(member, state=MemberState.LEFT)
        was_live = member.live
        self.suspicions.pop(member.id, None)
        self.members.put(gone, now)
        if was_live:
            self.outputs += [Noted("member.left", member.id), MembersChanged()]
        self.broadcast(gone, accuser, now)

    def expire_suspicions(self, now: float) -> None:
        """Declare the members dead whose suspicion has timed out."""
        due = [m for m, suspicion in self.suspicions.items() if suspicion.deadline <= now]
        for member_id in due:
            member = self.members.get(member_id)
            del self.suspicions[member_id]
            if member is not None and member.state is MemberState.SUSPECT:
                self.declare_dead(member, self.local.id, now)

    def reap(self, now: float, after: float) -> None:
        """Discard all state about members that died or left more than `after` seconds ago."""
        self.members.reap(now, after)
        for about in (self._refusal_deaths, self._distrusted_until):
            for gone in [member for member in about if self.members.get(member) is None]:
                del about[gone]

    def next_suspicion(self) -> float | None:
        """Return the earliest deadline of a suspicion, or None."""
        return min((s.deadline for s in self.suspicions.values()), default=None)

    def leave(self, now: float) -> None:
        """Mark this member as left and send leave messages."""
        self.left = True
        local = self.members.set_local(
            state=MemberState.LEFT, incarnation=self.local.incarnation + 1
        )
        update = MemberUpdate(record=local.to_record(), accuser=local.id)
        others = self.members.others()
        direct = others if len(others) < LEAVE_DIRECT_MAX else self.members.sample(8)
        self.outputs.extend(SendPacket(member.address, [update]) for member in direct)


def _visible(member: Member) -> tuple[object, ...]:
    """Return the fields of a live member that subscribers can see."""
    return (
        member.address,
        member.seniority,
        member.leaving,
        member.weight,
        member.host,
        member.zone,
        tuple(sorted(member.tags.items())),
    )
