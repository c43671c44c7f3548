"""The latest events that one member has seen, each with its cause and its consequences in plain words.

An event stays open until the partitions have settled, and then gets its consequences. Deaths and healed
splits are also logged as warnings. The log never names a key.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final, TypeVar

from cache.cluster.hlc import made_at, origin_hash
from cache.cluster.ids import MemberId, member_name, tagged_pid
from cache.cluster.membership.members import Member, MemberState
from cache.cluster.membership.service import MembershipService
from cache.cluster.membership.suspicion import SUSPICION_MIN
from cache.cluster.monitoring.report_types import (
    DROPPED_MAX,
    DroppedReport,
    EventMember,
    EventReport,
)
from cache.cluster.monitoring.words import listed, many, span
from cache.cluster.placement.table import Table
from cache.cluster.replication.differences import Version
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.service import ReplicationService
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

K = TypeVar("K")
V = TypeVar("V")

EVENTS_MAX: Final = 50
MEMBERS_MAX: Final = 256
"""Number of suspected or absent members about which details are kept."""


@dataclass(slots=True, kw_only=True)
class _Event:
    id: int
    at: float
    kind: str
    """One of started, joined, left, died, lost and healed."""
    level: str
    title: str
    because: str
    then: list[str] = field(default_factory=list)
    members: list[Member] = field(default_factory=list)
    partitions: dict[int, tuple[MemberId, ...]] = field(default_factory=dict)
    """The partitions that are still lost, each with its last holders."""
    owned: int = 0
    copies: int = 0
    """The partitions that a departed member owned, and all that it held."""
    ended_at: float | None = None


class History:
    """Records the events of one member."""

    def __init__(
        self, membership: MembershipService, replication: ReplicationService, repair: Repair
    ) -> None:
        self._membership = membership
        self._partitions = replication.partitions
        self._config = replication.config
        self._wall = replication.clock.wall
        self._merges = repair.merges
        self._events: deque[_Event] = deque()
        self._numbers = itertools.count(1)
        self._known: dict[MemberId, Member] = {}
        self._suspected_at: dict[MemberId, float] = {}
        self._refused: MemberId | None = None
        self._absent_since: dict[MemberId, float] = {}
        """Members that were declared dead, even if they are back, and when they stopped responding."""
        self._back_at: dict[MemberId, float] = {}
        """When the latest absence of a member ended, if it has."""
        self._last_listed: dict[MemberId, tuple[int, int]] = {}
        """The partitions owned and held by members that the table dropped before they were missed."""
        self._sole_holders: dict[MemberId, None] = {}
        """The last holders of partitions that were lost while this member expected dumps."""
        self._dropped: dict[tuple[str, bytes], DroppedReport] = {}
        membership.subscribe(self._on_members)
        membership.note_listeners.append(self._on_noted)
        self._partitions.subscribe(self._on_table)
        repair.merges.on_difference = self._on_difference

    def events(self) -> list[EventReport]:
        """Return the events, newest first."""
        return [
            {
                "id": event.id,
                "at": event.at,
                "kind": event.kind,
                "level": event.level,
                "title": event.title,
                "because": event.because,
                "owned": event.owned,
                "copies": event.copies,
                "ended_at": event.ended_at,
                "partitions": list(event.partitions),
                "then": event.then if event.ended_at else self._progress(event),
                "members": list(map(_described, event.members)),
            }
            for event in reversed(self._events)
        ]

    def dropped(self) -> list[DroppedReport]:
        """Return the writes that lost to a later one from the other side of a split, as seen here."""
        return list(self._dropped.values())

    def _add(self, kind: str, level: str, title: str, because: str) -> _Event:
        number, now = next(self._numbers), self._wall()
        event = _Event(id=number, at=now, kind=kind, level=level, title=title, because=because)
        if len(self._events) == EVENTS_MAX:
            # Each `cache runs` joins and leaves. That must not displace the death that is being examined.
            self._events.remove(next(filter(_is_routine, self._events), self._events[0]))
        self._events.append(event)
        return event

    # -- members -----------------------------------------------------------------------------

    def _on_noted(self, event: str, member: MemberId) -> None:
        if event == "member.suspect":
            _remember(self._suspected_at, member, self._wall(), MEMBERS_MAX)
        elif event == "member.refuted":
            self._suspected_at.pop(member, None)
        elif event == "member.not_listening":
            self._refused = member

    def _on_members(self) -> None:
        before = self._known
        live = self._known = {member.id: member for member in self._membership.members()}
        if not self._events:
            return  # The members that were here first did not join.
        for member in before.values():
            if member.id not in live:
                self._on_gone(self._membership.member(member.id) or member)
        for member in live.values():
            if member.id in before:
                continue
            if member.id in self._absent_since:
                self._on_back(member)
            else:
                because = f"It was started at {member.address}."
                self._add("joined", "note", f"{member.name} joined", because).members = [member]
        self._close_settled()

    def _on_gone(self, member: Member) -> None:
        since = self._suspected_at.pop(member.id, None)
        owned, copies = self._last_listed.pop(member.id, self._partitions.table.share_of(member.id))
        if member.state is MemberState.LEFT:
            event = self._add("left", "note", f"{member.name} left", "It stopped gracefully.")
        else:
            _remember(self._absent_since, member.id, since or self._wall(), MEMBERS_MAX)
            self._back_at.pop(member.id, None)
            level = "wait" if copies else "note"
            event = self._add("died", level, f"{member.name} died", self._cause(member, since))
        event.members, event.owned, event.copies = [member], owned, copies
        if event.level == "wait":
            self._warn("member_died", event, self._progress(event))

    def _cause(self, member: Member, suspected_at: float | None) -> str:
        if any(one.address == member.address for one in self._known.values()):
            return "A new process listens at its address."
        if self._refused == member.id:
            return "Its port refused connections, so its process has ended."
        # After a stall, this member reads of the suspicion and of the death together.
        if suspected_at is None or self._wall() - suspected_at < SUSPICION_MIN / 2:
            return "Another member could not reach it, and declared it dead."
        return (
            f"It missed a probe, and gave no answer for another {span(self._wall() - suspected_at)}."
            " Its process, its host or the network has stopped."
        )

    def _on_back(self, member: Member) -> None:
        _remember(self._back_at, member.id, self._wall(), MEMBERS_MAX)
        event = next((e for e in self._events if e.kind == "healed" and not e.ended_at), None)
        if event is None:
            absence = span(self._wall() - self._absent_since[member.id])
            because = f"The network was split, or a process stalled, for at least {absence}."
            event = self._add("healed", "look", "", because)
        event.members.append(member)
        names = list(dict.fromkeys(one.name for one in event.members))
        event.title = f"A split healed: {listed(names)} {'is' if len(names) == 1 else 'are'} back"
        for earlier in self._events:
            if earlier.kind == "died" and earlier.members[0].id == member.id:
                earlier.title = f"{member.name} was cut off"
                earlier.ended_at = earlier.ended_at or self._wall()
            if earlier.kind == "lost" and any(one.id == member.id for one in earlier.members):
                lost = {p: held for p, held in earlier.partitions.items() if member.id not in held}
                earlier.partitions = lost
                if lost:
                    earlier.then = [f"Some holders came back, but none for {len(lost):,} of them"]
                else:
                    earlier.level = "look"
                    earlier.then = ["Their holders came back, and the entries were merged"]

    # -- partitions --------------------------------------------------------------------------

    def _on_table(self, old: Table, new: Table) -> None:
        if not self._events:
            self._known = {member.id: member for member in self._membership.members()}
            others = len(self._known) - 1
            because = f"It found {many(others, 'other member')}." if others else "It found nobody."
            started = self._add(
                "started", "note", f"{self._membership.local().name} started", because
            )
            started.ended_at = started.at
        for member in old.addresses:
            if member not in new.addresses and member in self._known:
                _remember(self._last_listed, member, old.share_of(member), MEMBERS_MAX)
        lost = self._partitions.just_lost
        if self._partitions.expects_dumps:
            for holder in {holder for partition in lost for holder in old.rows[partition].replicas}:
                _remember(self._sole_holders, holder, None, MEMBERS_MAX)
        elif lost:
            self._on_lost(old, lost)
        self._close_settled()

    def _on_lost(self, old: Table, lost: list[int]) -> None:
        holders = sorted({holder for partition in lost for holder in old.rows[partition].replicas})
        because = f"Their last copies were on {listed([member_name(one) for one in holders])}."
        title = f"{many(len(lost), 'partition')} lost all copies"
        event = self._add("lost", "act", title, because)
        event.then, event.ended_at = ["They restart empty, or from a dump"], event.at
        event.partitions = {partition: old.rows[partition].replicas for partition in lost}
        event.members = list(filter(None, map(self._membership.member, holders)))

    def _close_settled(self) -> None:
        events = [event for event in self._events if not event.ended_at]
        table = self._partitions.table
        if not events or any(row.joining for row in table.rows):
            return
        holders = {one.id for one in self._known.values() if one.holds_data and not one.leaving}
        wanted = min(self._partitions.replica_count(), len(holders))
        placed = {holder for row in table.rows for holder in row.replicas}
        if not holders or placed - holders or len(placed) < min(len(holders), len(table.rows)):
            return
        if any(len(row.replicas) < wanted for row in table.rows):
            return
        for event in events:
            event.ended_at = self._wall()
            event.then = self._outcome(event, wanted)
            if event.level != "note":
                name = "split_healed" if event.kind == "healed" else "repaired"
                self._warn(name, event, event.then)

    def _progress(self, event: _Event) -> list[str]:
        if not any(member.holds_data for member in event.members):
            return []
        if not self._membership.standing().has_quorum:
            return ["Nobody takes over while the cluster is below its member_quorum"]
        if not any(member.holds_data for member in self._known.values()):
            return ["Nobody takes over until a member with data starts"]
        if event.kind != "died":
            return ["Partitions are being moved"]
        owned, copies = many(event.owned, "partition"), many(event.copies, "copy", "copies")
        return [f"Others take over its {owned}, and replace the {copies} that it held"]

    def _outcome(self, event: _Event, wanted: int) -> list[str]:
        took, member = span(self._wall() - event.at), event.members[0]
        if event.kind == "healed":
            won = many(self._merges.latest.won if self._merges.latest else 0, "entry", "entries")
            return [
                f"Both sides were merged in {took}; of two writes to one key, the later one stays",
                f"{self._membership.local().name} took {won} from the other side",
            ]
        if not member.holds_data:
            return ["It holds no data, so nothing moved"]
        if event.kind == "joined":
            _, count = self._partitions.table.share_of(member.id)
            return [f"It received {many(count, 'copy', 'copies')} in {took}"]
        lost = sum(member.id in held for one in self._events for held in one.partitions.values())
        fate = f"{many(lost, 'partition')} had no other copy" if lost else "No partition was lost"
        if event.kind == "left":
            return [fate]
        if not lost and member.id in self._sole_holders:
            fate = "Some partitions had no other copy; only a dump can restore them"
        copies = many(wanted, "copy", "copies")
        return [
            f"Others took over its {many(event.owned, 'partition')}",
            fate,
            f"After {took}, every partition had {copies}",
        ]

    def _warn(self, name: str, event: _Event, then: list[str]) -> None:
        if self._config.data:  # A lite member may share its process with one that holds data.
            logger.warning(
                "cluster.%s %s. %s %s.", name, event.title, event.because, ". ".join(then)
            )

    # -- merges ------------------------------------------------------------------------------

    def _on_difference(self, map_name: str, key: bytes, one: Version, other: Version) -> None:
        """Record the earlier version if the two sides wrote the key while they were apart."""
        if one == other or not self._absent_since:
            return
        lost, kept = sorted((one, other))
        writers = [self._writer(lost[1]), self._writer(kept[1])]
        absent = [
            writer
            for writer in writers
            if writer in self._absent_since
            and self._absent_since[writer] <= made_at(*lost)
            and made_at(*kept) <= self._back_at.get(writer, math.inf)
        ]
        if None in writers or len(absent) != 1:
            return
        lost_by, kept_by = (member_name(writer) for writer in writers if writer)
        write = DroppedReport(
            at=self._wall(),
            map=map_name,
            key=key,
            lost_at=made_at(*lost),
            lost_by=lost_by,
            kept_at=made_at(*kept),
            kept_by=kept_by,
        )
        _remember(self._dropped, (map_name, key), write, DROPPED_MAX)

    def _writer(self, origin: int) -> MemberId | None:
        """Return the member that wrote a version. `KeyVersion` doubles the origin in some maps."""
        members = (*self._known, *self._absent_since)
        return next((one for one in members if origin_hash(one) in (origin, origin // 2)), None)


def _described(member: Member) -> EventMember:
    return EventMember(
        name=member.name,
        address=member.address,
        zone=member.zone,
        host=member.host,
        pid=tagged_pid(member.tags),
    )


def _remember(known: dict[K, V], key: K, value: V, limit: int) -> None:
    known.pop(key, None)
    known[key] = value
    if len(known) > limit:
        del known[next(iter(known))]


def _is_routine(event: _Event) -> bool:
    return event.kind in ("joined", "left") and not any(one.holds_data for one in event.members)
