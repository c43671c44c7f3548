"""The protocol that creates a group without creating two of the same name. Pure.

It has two rules. An instance of a member accepts only one group of a name (`Witness`). A member creates a
group only after it reserved `expected_size` members that have accepted none. The first group needs a majority
of its v voters, and a second one needs `expected_size` other members. So the group is unique if fewer than

    expected_size + (v + 1) / 2

instances start before every member knows the first group: five, if three members are expected. A restart
counts as a new instance unless the member has a disk. The leader announces the group to all (`KnowGroup`).

**With disks** the rule is a quorum intersection. A group serves no call until `expected_size` members have
stored its uuid, whether or not they vote (`VoterMaintainer._establish`).
A founder needs `expected_size` members that
know no group. So at most one group ever serves, in any order of starts and stops, while

    members that may vote < members that stored the uuid + expected_size

That always holds if `expected_size` is a majority. A member that lost its disk counts as another member.

The live member with the lowest id is the *founder*:

1. It queries all live members that may vote, at least `expected_size`. Each must respond, know no group and
   have the same `expected_size`. The other members need not respond, but must know no group either.
2. It *reserves* the first `expected_size` of them, and each responds with its future replica id. A member has
   one reservation at a time. The reservation expires, so a dead founder blocks no other.
3. It offers the group to the voters among them. Each stores the first log entry before it accepts.

The founder may die at any step. A group is *unborn* until it elects its first leader. Each voter of an unborn
group offers it to the others, and discards it once their rejections make a majority impossible (`Birth`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from random import Random
from typing import Final

from cache.cluster.ids import MemberId
from cache.cluster.raft.messages import GroupId, ReplicaId

CLOCK_BYTES: Final = 8
RANDOM_BYTES: Final = 8
GIVEN_UP_MAX: Final = 16
"""Number of given-up groups that a member remembers."""

CLOCK_TOLERANCE: Final = 60.0
"""Seconds by which the clocks that create a group may differ."""

NO_GROUP: Final = b""
"""The uuid that stands for "no known group"."""


def group_names(count: int) -> list[GroupId]:
    """Return the names of `count` groups. Counts place objects differently, so they share no name."""
    if count == 1:
        return [GroupId("main")]
    return [GroupId(f"main-{number}-of-{count}") for number in range(count)]


def group_count(name: str) -> int:
    """Return the count for which `group_names` gives `name`."""
    return int(name.partition("-of-")[2] or 1)


def new_uuid(wall: float, rng: Random) -> bytes:
    """Return the uuid of a new group: microseconds since 1970, then random bytes."""
    return int(wall * 1e6).to_bytes(CLOCK_BYTES, "big") + rng.randbytes(RANDOM_BYTES)


def index_offset(uuid: bytes) -> int:
    """Return the offset that turns a group's log indexes into fencing tokens.

    An in-memory group is lost when all its members stop, and the next one of its name begins at index 1.
    Its tokens are still higher, because no group commits a million entries per second.
    """
    return int.from_bytes(uuid[:CLOCK_BYTES], "big")


class OfferVerdict(IntEnum):
    """A member's reply to the offer of a group. The numbers are on the wire."""

    ACCEPTED = 1
    LATER = 2
    """No response arrived, so the member may have accepted."""
    NEVER = 3
    """The member has another group, has a later reservation, or no longer has the addressed log."""


@dataclass(slots=True)
class Witness:
    """The group and the reservation that one member instance has accepted for one group name."""

    known: bytes = NO_GROUP
    """The uuid of the group that this member accepted or learned of. It accepts no other."""
    given_up: dict[bytes, None] = field(default_factory=dict)
    """The latest groups that an operator gave up. This member ignores them."""
    _reserved: bytes = NO_GROUP
    _reserved_until: float = 0.0

    def reserve(self, uuid: bytes, now: float, seconds: float) -> bool:
        """Reserve this member for the group `uuid` for `seconds`; return whether it was available."""
        if self.known != NO_GROUP or self._is_reserved_for_another(uuid, now):
            return False
        self._reserved, self._reserved_until = uuid, now + seconds
        return True

    def release(self, uuid: bytes) -> None:
        """Cancel the reservation for the group `uuid`."""
        if self._reserved == uuid:
            self._reserved = NO_GROUP

    def accept(self, uuid: bytes) -> OfferVerdict:
        """Accept a possibly unborn group, but only the one of the latest reservation.

        1. A founder reserves b, c and d, and stalls.
        2. The reservations expire. Another founder reserves a, b and c; a and c accept its group.
        3. The first founder resumes. d accepts its group, so b must not.
        """
        if self.known == NO_GROUP and self._reserved == uuid:
            self.known = uuid
        return OfferVerdict.ACCEPTED if self.known == uuid else OfferVerdict.NEVER

    def learn(self, uuid: bytes) -> bool:
        """Learn of a group that has had a leader; return whether it is now the known group."""
        if self.known == NO_GROUP and uuid not in self.given_up:
            self.known = uuid
        return self.known == uuid

    def give_up(self, uuid: bytes = NO_GROUP) -> None:
        """Discard the known group. With `uuid`, also ignore that group from now on."""
        self.known = self._reserved = NO_GROUP
        if uuid != NO_GROUP:
            self.given_up[uuid] = None
        if len(self.given_up) > GIVEN_UP_MAX:
            del self.given_up[next(iter(self.given_up))]

    def _is_reserved_for_another(self, uuid: bytes, now: float) -> bool:
        return self._reserved not in (NO_GROUP, uuid) and now < self._reserved_until


@dataclass(frozen=True, slots=True)
class Known:
    """A member's response to the founder: its known group and its `expected_size`."""

    uuid: bytes
    expected_size: int


@dataclass(frozen=True, slots=True)
class Proceed:
    """The decision to create the group and to reserve `members` for it."""

    members: tuple[MemberId, ...]


@dataclass(frozen=True, slots=True)
class WaitToCreate:
    """The decision not to create the group now."""

    reason: str
    is_mistake: bool = False
    """Whether the cause is a misconfiguration, which only an operator can correct."""


def why_not_create(
    me: MemberId, present: Sequence[MemberId], expected_size: int
) -> WaitToCreate | None:
    """Return why this member must not start creating a group; None if it may."""
    if len(present) < expected_size:
        return WaitToCreate(
            f"waits for {expected_size} members, sees {len(present)} (consistent.expected_size)"
        )
    if me != min(present):
        return WaitToCreate(f"waits for {min(present)} to create it")
    return None


def decide(
    me: MemberId,
    present: Sequence[MemberId],
    responses: Mapping[MemberId, Known],
    expected_size: int,
) -> Proceed | WaitToCreate:
    """Decide from the members' responses whether to create the group.

    Args:
        me: this member.
        present: the live members that may vote and are not leaving, including this one.
        responses: the responses that arrived, including this member's own.
        expected_size: this member's `ConsistentConfig.expected_size`.
    """
    if wait := why_not_create(me, present, expected_size):
        return wait
    missing = sorted(set(present) - set(responses))
    if missing:
        return WaitToCreate(f"waits for a response from {missing[0]}")
    for member in sorted(responses):
        response = responses[member]
        if response.uuid != NO_GROUP:
            return WaitToCreate(f"{member} knows a group already")
        if response.expected_size != expected_size:
            text = (
                f"{member} has expected_size={response.expected_size}, this member {expected_size}"
            )
            rule = "they have to be the same, and so have `peers`, from which siblings take it"
            return WaitToCreate(f"{text}; {rule}", is_mistake=True)
    return Proceed(tuple(sorted(present)[:expected_size]))


def time_of_most(walls: Mapping[MemberId, float]) -> float | WaitToCreate:
    """Return the wall time on which most members agree, from which a new group's fencing tokens start."""
    ordered = sorted(walls, key=walls.__getitem__)
    median = walls[ordered[len(ordered) // 2]]  # If a majority agrees, it includes the median.
    if 2 * sum(abs(wall - median) <= CLOCK_TOLERANCE for wall in walls.values()) > len(walls):
        return median
    return WaitToCreate(
        f"the clock of {ordered[-1]} is over {CLOCK_TOLERANCE:g} s ahead of that of {ordered[0]}, so fencing"
        " tokens could go back; set the wrong clock, or start a further member to outvote it",
        is_mistake=True,
    )


@dataclass(slots=True)
class Birth:
    """Tracks the voters of a group that has not had a leader yet."""

    voters: tuple[ReplicaId, ...]
    never: dict[ReplicaId, None] = field(default_factory=dict)
    """The voters that rejected the group permanently."""

    def note_reply(self, voter: ReplicaId, reply: OfferVerdict) -> None:
        """Record a voter's reply to the offer."""
        if reply is OfferVerdict.NEVER and voter in self.voters:
            self.never[voter] = None

    @property
    def is_hopeless(self) -> bool:
        """Whether the rejections make a majority impossible."""
        return (len(self.voters) - len(self.never)) * 2 <= len(self.voters)
