"""The member list, the precedence of membership updates, and the probe order. Pure.

An update carries an incarnation, a counter that only the member itself raises. For the same instance, the
higher incarnation wins. At equal incarnations, suspect beats alive, and dead beats both. Leaving is final.
Only the member itself can refute suspicion or death, by raising its incarnation.

Source: Das, Gupta, Motivala, SWIM, DSN 2002, §4.2.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.cluster.ids import (
    PROCESS_TAG_BYTES,
    STORE_DIGITS,
    Address,
    MemberId,
    member_name,
)
from cache.cluster.membership.messages import MemberRecord

SENIORITY_MAX: Final = 2**62
"""Highest valid seniority. Members that join after it is reached share it, and are ordered by id."""

INCARNATION_MAX: Final = 2**62
"""Highest valid incarnation. Updates above it are ignored, so that they cannot exhaust the counter."""

INCARNATION_JUMP_MAX: Final = 2**20
"""Largest accepted increase of a known member's incarnation, so that a few updates cannot exhaust the
counter. A real member raises it by one at a time, and is removed after minutes without contact.
"""

DESCRIPTION_BYTES_MAX: Final = 768 + PROCESS_TAG_BYTES
"""Bytes of host, zone and tags together; a record has to fit into one packet."""


class MemberState(enum.IntEnum):
    """The state of a member in the local view."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """One instance of a member in the local view. A restart creates a new instance with a new id."""

    id: MemberId
    address: Address
    incarnation: int = 0
    state: MemberState = MemberState.ALIVE
    seniority: int = 1
    """Order of joining: the first member has 1."""
    leaving: bool = False
    """Whether the member has announced that it is leaving. It then gets no new replicas."""
    weight: int = 1
    """Share of partitions, 0 for a lite member."""
    host: str | None = None
    zone: str | None = None
    tags: Mapping[str, str] = field(default_factory=dict)
    votes: bool = True
    """Whether the member may hold Raft replicas."""
    resumed_store: str = ""
    """The `store` of an earlier instance, if this one found Raft logs on its disk."""
    lag: float = field(default=0.0, compare=False)
    """Longest stall of the member's event loop in the last minutes, in seconds. It comes from the member's
    own packets and is not part of membership updates.
    """

    @property
    def name(self) -> str:
        """Name of the member."""
        return member_name(self.id)

    @property
    def store(self) -> str:
        """Prefix of the ids of the member's Raft logs, which distinguishes members of the same name."""
        return self.resumed_store or self.id[-STORE_DIGITS:]

    def is_clone_of(self, other: Member) -> bool:
        """Return whether `other` is a different instance with the same Raft logs."""
        return self.id != other.id and (self.name, self.store) == (other.name, other.store)

    @property
    def holds_data(self) -> bool:
        """Whether partitions may be placed on the member."""
        return self.weight > 0

    @property
    def live(self) -> bool:
        """Whether the member is alive or only suspect."""
        return self.state in (MemberState.ALIVE, MemberState.SUSPECT)

    def to_record(self) -> MemberRecord:
        """Return the wire form."""
        return MemberRecord(
            id=self.id,
            address=self.address,
            incarnation=self.incarnation,
            state=int(self.state),
            seniority=self.seniority,
            leaving=self.leaving,
            weight=self.weight,
            host=self.host or "",
            zone=self.zone or "",
            tags=dict(self.tags),
            votes=self.votes,
            resumed_store=self.resumed_store,
        )


def member_from_record(record: MemberRecord) -> Member | None:
    """Return the member that a record describes, or None if the record is invalid."""
    plausible = (
        0 < len(record.id) <= 256
        and 0 < len(record.address) <= 256
        and record.id.isprintable()  # Prevents log injection.
        and record.address.isprintable()
        and 0 <= record.incarnation <= INCARNATION_MAX
        and 0 <= record.state <= MemberState.LEFT
        and _bytes(record.resumed_store) <= STORE_DIGITS
        and 0 <= record.weight <= 1000
        and 1 <= record.seniority <= SENIORITY_MAX
        and _bytes(record.host) + _bytes(record.zone) + _bytes(*record.tags, *record.tags.values())
        <= DESCRIPTION_BYTES_MAX
    )
    if not plausible:
        return None
    return Member(
        id=MemberId(record.id),
        address=Address(record.address),
        incarnation=record.incarnation,
        state=MemberState(record.state),
        seniority=record.seniority,
        leaving=record.leaving,
        weight=record.weight,
        host=record.host or None,
        zone=record.zone or None,
        tags=record.tags,
        votes=record.votes,
        resumed_store=record.resumed_store,
    )


def _bytes(*texts: str) -> int:
    return sum(len(text.encode()) for text in texts)


def supersedes(news: Member, known: Member) -> bool:
    """Return whether `news` takes precedence over the known record of the same instance."""
    if known.state is MemberState.LEFT:
        return False
    if news.state is MemberState.LEFT:
        return True
    return (news.incarnation, news.state) > (known.incarnation, known.state)


class MemberList:
    """All known members, including this one."""

    def __init__(self, local: Member, rng: Random, *, members_max: int) -> None:
        self.local = local
        self._rng = rng
        self._members_max = members_max
        self._members: dict[MemberId, Member] = {local.id: local}
        self._changed_at: dict[MemberId, float] = {}
        self._probe_order: list[MemberId] = []
        self._others: list[Member] | None = None
        """Cached list of the other live members, because every packet needs it."""
        self._dead: list[Member] | None = None

    def get(self, member: MemberId) -> Member | None:
        """Return the member with this id, or None."""
        return self._members.get(member)

    def all(self) -> list[Member]:
        """Return all known members, including dead ones, in a stable order."""
        return list(self._members.values())

    def live(self) -> list[Member]:
        """Return the live members, including this one, oldest first."""
        live = [member for member in self._members.values() if member.live]
        return sorted(live, key=lambda member: (member.seniority, member.id))

    def others(self) -> list[Member]:
        """Return the live members but this one."""
        return list(self._live_others())

    def _live_others(self) -> list[Member]:
        if self._others is None:
            local = self.local.id
            self._others = [m for m in self._members.values() if m.live and m.id != local]
        return self._others

    def count_live(self) -> int:
        """Count the live members, including this one."""
        return len(self._live_others()) + self.local.live

    def count(self, state: MemberState) -> int:
        """Count the members in `state`, including this one."""
        return sum(member.state is state for member in self._members.values())

    def namesake(self, member: Member) -> Member | None:
        """Return a live member of the same name at another address, this one included, or None."""
        same = (m for m in self._members.values() if m.live and m.name == member.name)
        return next((m for m in same if m.address != member.address), None)

    def neighbours(self, member: Member) -> list[Member]:
        """Return the other live members on the host of `member`, unless that is the local host."""
        if member.host in (None, self.local.host):
            return []
        return [m for m in self._live_others() if m.host == member.host and m.id != member.id]

    def at(self, address: Address) -> Member | None:
        """Return the live member that listens at `address`, if another one does."""
        found = (m for m in self._live_others() if m.address == address)
        return next(found, None)

    def dead_addresses(self, listed: Collection[MemberId]) -> list[Address]:
        """Return the addresses at which the last known member is dead or has left.

        `listed` are the members of the table, none before the first one. The coordinator may have noticed a
        death first, so a suspect that its table does not list counts as dead.
        """
        living: dict[Address, None] = {}
        dead: dict[Address, None] = {}
        for member in self._members.values():
            is_dropped = bool(listed) and member.id not in listed
            is_live = member.state is MemberState.ALIVE or (member.live and not is_dropped)
            (living if is_live else dead)[member.address] = None
        return [address for address in dead if address not in living]

    def put(self, member: Member, now: float) -> bool:
        """Store a member's record. Return False if the member is new and the list is full."""
        known = self._members.get(member.id)
        if known is None and len(self._members) >= self._members_max:
            return False
        if known is None or known.state is not member.state:
            self._changed_at[member.id] = now
        if known is not None and known.lag != member.lag:  # Updates do not carry the lag.
            member = replace(member, lag=known.lag)
        self._members[member.id] = member
        self._others = self._dead = None
        if member.id == self.local.id:
            self.local = member
        return True

    def changed_at(self, member: MemberId) -> float:
        """Return when the state of a member changed last."""
        return self._changed_at.get(member, 0.0)

    def recently_dead(self, now: float, within: float) -> list[Member]:
        """Return members that died at most `within` seconds ago."""
        if self._dead is None:
            self._dead = [m for m in self._members.values() if m.state is MemberState.DEAD]
        return [member for member in self._dead if now - self.changed_at(member.id) <= within]

    def reap(self, now: float, after: float) -> None:
        """Remove members that died or left more than `after` seconds ago."""
        for member in self.all():
            if not member.live and now - self.changed_at(member.id) > after:
                del self._members[member.id]
                self._changed_at.pop(member.id, None)
                self._dead = None

    def next_probe(self) -> Member | None:
        """Return the next member to probe. Each round visits all live members in a new random order."""
        for _ in range(2):
            while self._probe_order:
                member = self._members.get(self._probe_order.pop())
                if member is not None and member.live:
                    return member
            self._probe_order = [member.id for member in self.others()]
            self._rng.shuffle(self._probe_order)
        return None

    def probe_next(self, member: MemberId) -> None:
        """Move a member to the front of this round's probe order."""
        if member in self._probe_order:
            self._probe_order.remove(member)
        self._probe_order.append(member)

    def sample(self, count: int, *excluded: MemberId) -> list[Member]:
        """Return up to `count` random live members, neither this one nor an excluded one."""
        eligible = self._live_others()
        if excluded:
            eligible = [member for member in eligible if member.id not in excluded]
        return self._rng.sample(eligible, min(count, len(eligible)))

    def set_lag(self, member: MemberId, seconds: float) -> None:
        """Record the lag that another member reported about itself."""
        known = self._members.get(member)
        if known is not None and known.lag != seconds and member != self.local.id:
            self._members[member] = replace(known, lag=seconds)
            self._others = self._dead = None

    def digest(self) -> int:
        """Return a 64-bit hash of the live members, which is equal for equal views.

        Dead and departed members are left out, because each member removes them at a different time.
        """
        views = sorted(
            (m.id, m.incarnation, int(m.state)) for m in self._members.values() if m.live
        )
        return xxh3_64_intdigest(repr(views).encode())

    def set_local(self, **changes: object) -> Member:
        """Change the record of this member and return it."""
        self.local = replace(self.local, **changes)  # type: ignore[arg-type]  # field names by caller
        self._members[self.local.id] = self.local
        return self.local
