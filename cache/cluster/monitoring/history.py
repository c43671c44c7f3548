"""`EventHistory`: the facts of the latest changes that one member has seen.

An event stays open until the partitions have settled. Deaths and healed splits are also logged as warnings.
"""

from __future__ import annotations

import copy
import itertools
from collections import deque
from typing import Any, Final, TypeVar

from cache.cluster.ids import Address, MemberId, member_name
from cache.cluster.membership.members import Member, MemberState
from cache.cluster.membership.service import MembershipService
from cache.cluster.membership.suspicion import SUSPICION_MIN
from cache.cluster.monitoring.events import EVENTS_MAX, new_event, worded
from cache.cluster.monitoring.status import RECENT, EventFacts, MemberIdentity
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.replication.healing import Healer
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

V = TypeVar("V")

MEMBERS_MAX: Final = 256
"""Number of suspected or absent members about which details are kept."""


class EventHistory:
    """Records the events of one member."""

    def __init__(
        self, membership: MembershipService, placement: Placement, healer: Healer, clock: Clock
    ) -> None:
        self._membership = membership
        self._placement = placement
        self._wall = clock.wall
        self._events: list[tuple[Member | None, EventFacts]] = []
        """Each event, oldest first, with the member that it is about."""
        self._numbers = itertools.count(1)
        self._known: dict[MemberId, Member] = {}
        self._suspected_at: dict[MemberId, float] = {}
        self._refused: MemberId | None = None
        self._absent_since: dict[MemberId, float] = {}
        """Members that were declared dead, even if they are back, and when they stopped responding."""
        self._shares: dict[MemberId, tuple[int, int]] = {}
        """The partitions that members owned and held before a table went without them."""
        self._lost: dict[MemberId, list[int]] = {}
        """The partitions whose last copies were on each member."""
        self._merges: deque[tuple[float, int]] = deque(maxlen=EVENTS_MAX)
        """When a split was healed, and how many keys that dropped here."""
        membership.subscribe(self._on_members)
        membership.note_listeners.append(self._on_noted)
        placement.subscribe(self._on_table)
        healer.listeners.append(lambda report: self._merges.append((self._wall(), report.lost)))

    def events(self) -> list[EventFacts]:
        """Return the events, newest first."""
        return [copy.copy(event) for _, event in reversed(self._events)]

    def dropped(self) -> int:
        """Count the keys that recently healed splits have dropped from this member's partitions."""
        return sum(count for at, count in self._merges if at > self._wall() - RECENT)

    def _add(self, kind: str, member: Member | None, **facts: Any) -> EventFacts:  # Any: its fields
        own = {"members": [_identity(member)]} if member else {}
        event = new_event(next(self._numbers), kind, self._wall(), **own | facts)
        if len(self._events) == EVENTS_MAX:
            # Each `cache runs` joins and leaves. That must not displace the death that is being examined.
            self._events.remove(next(filter(_is_routine, self._events), self._events[0]))
        self._events.append((member, event))
        return event

    def _on_noted(self, event: str, member: MemberId) -> None:
        if event == "member.suspect":
            _remember(self._suspected_at, member, self._wall())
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
                self._add("joined", member)
        self._close_settled()

    def _on_gone(self, member: Member) -> None:
        silence = max(0.0, (now := self._wall()) - self._suspected_at.pop(member.id, now))
        owned, copies = self._shares.pop(member.id, self._placement.table.share_of(member.id))
        if member.state is MemberState.LEFT:
            # It has handed over its copies by now, so the table no longer shows that it had any.
            self._add("left", member, owned=owned, copies=max(copies, int(member.holds_data)))
            return
        _remember(self._absent_since, member.id, now - silence)
        # After a stall, this member reads of the suspicion and of the death together.
        cause = "silent" if silence >= SUSPICION_MIN / 2 else "reported"
        if any(one.address == member.address for one in self._known.values()):
            cause = "replaced"
        elif self._refused == member.id:
            cause = "refused"
        event = self._add("died", member, cause=cause, silence=silence, owned=owned, copies=copies)
        self._warn("member_died", event)

    def _on_back(self, member: Member) -> None:
        healing = (
            one for _, one in self._events if one["kind"] == "healed" and not one["ended_at"]
        )
        if (event := next(healing, None)) is None:
            self._add(
                "healed", member, silence=max(0.0, self._wall() - self._absent_since[member.id])
            )
        else:
            event["members"] = [*event["members"], _identity(member)]
        for dead, earlier in self._events:
            if earlier["kind"] == "died" and dead and dead.id == member.id:
                earlier["cause"], earlier["ended_at"] = (
                    "cut off",
                    earlier["ended_at"] or self._wall(),
                )

    def _on_table(self, old: Table, new: Table) -> None:
        if not self._events:
            self._known = {member.id: member for member in self._membership.members()}
            self._add("started", self._membership.local(), ended_at=self._wall())
        for member in old.addresses:
            if member not in new.addresses and member in self._known:
                _remember(self._shares, member, old.share_of(member))
        if lost := new.lost_since(old):
            holders = sorted({one for number in lost for one in old.assignments[number].replicas})
            for holder in holders:
                _remember(self._lost, holder, lost)
            named = [self._identity_of(holder, old) for holder in holders]
            self._add("lost", None, members=named, partitions=lost, ended_at=self._wall())
        self._close_settled()

    def _identity_of(self, member: MemberId, table: Table) -> MemberIdentity:
        if (known := self._membership.member(member)) is not None:
            return _identity(known)
        address = table.addresses.get(member, Address(""))
        return {"name": member_name(member), "address": address, "zone": None, "host": None}

    def _close_settled(self) -> None:
        events, table = (
            [one for one in self._events if not one[1]["ended_at"]],
            self._placement.table,
        )
        if not events or table.present.keys() != self._known.keys() or table.under_replicated():
            return
        if not table.data_members or any(
            row.healing or table.present.keys() & row.joining for row in table.assignments
        ):
            return
        for member, event in events:
            assert member is not None, "a loss has ended at once"
            event["ended_at"] = self._wall()
            if event["kind"] == "joined":
                event["copies"] = table.share_of(member.id)[1]
            elif event["kind"] != "healed":
                event["partitions"] = self._lost.get(member.id, [])
            self._warn("split_healed" if event["kind"] == "healed" else "repaired", event)

    def _warn(self, name: str, event: EventFacts) -> None:
        if (words := worded(event))["level"] != "note" and self._membership.local().holds_data:
            then = "".join(f" {one}." for one in words["then"])
            logger.warning("cluster.%s %s. %s%s", name, words["title"], words["because"], then)


def _identity(member: Member) -> MemberIdentity:
    return {
        "name": member.name,
        "address": member.address,
        "zone": member.zone,
        "host": member.host,
    }


def _remember(known: dict[MemberId, V], member: MemberId, value: V) -> None:
    known.pop(member, None)
    known[member] = value
    if len(known) > MEMBERS_MAX:
        del known[next(iter(known))]


def _is_routine(entry: tuple[Member | None, EventFacts]) -> bool:
    member, event = entry
    return event["kind"] in ("joined", "left") and member is not None and not member.holds_data
