"""The events of `Node.events`: changes of the cluster, as one member sees them."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Self

from cache.cluster.ids import MemberId
from cache.cluster.membership.join_requests import JoinRequest
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.replication.healing import Healer, MergeReport
from cache.errors import CacheError, ClosedError
from cache.features.events import EventsMissed
from cache.runtime.bounded_queue import BYTES_MAX, COUNT_MAX, Feed


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A member joined the cluster. A restarted process is a new member."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberLeft:
    """A member shut down gracefully or was declared dead."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberSuspect:
    """A member is not responding. `MemberLeft` follows if it is dead; no event follows if it recovers."""

    member: Member


@dataclass(frozen=True, slots=True)
class JoinRequested:
    """A node asked to join a cluster with `admit="ask"`, and waits for `Node.approve`."""

    request: JoinRequest


@dataclass(frozen=True, slots=True)
class JoinDecided:
    """A request to join ended. `request.state` is "approved", "rejected" or "expired"."""

    request: JoinRequest


@dataclass(frozen=True, slots=True)
class PartitionMoved:
    """A new table moved partitions from one owner to another. None means no owner."""

    partitions: tuple[int, ...]
    before: MemberId | None
    now: MemberId | None


@dataclass(frozen=True, slots=True)
class PartitionLost:
    """All replicas of these partitions were lost. The partitions restart empty."""

    partitions: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SplitMerged:
    """This member finished merging the partitions that it owns after a split."""

    report: MergeReport


ClusterEvent = (
    MemberJoined
    | MemberLeft
    | MemberSuspect
    | JoinRequested
    | JoinDecided
    | PartitionMoved
    | PartitionLost
    | SplitMerged
    | EventsMissed
)


class ClusterEvents:
    """An async iterator over the cluster events since its creation. It needs no closing.

    Guarantees:
        Consistency: this member's own view, each event once, in the order it was seen here. Other
            members may see events in another order, or miss those of a table that they skipped.
        Under partition: each side sees the other one leave.
        Loss is reported by: `EventsMissed`. The queue holds `queue_max` events, 1,024 by default.
            A full queue discards the oldest.
        Tested by: tests/integration/cluster/test_cluster_events.py.
    """

    def __init__(self, queue_max: int = COUNT_MAX) -> None:
        self._feed: Feed[ClusterEvent] = Feed(queue_max, BYTES_MAX)
        self._next: ClusterEvent | None = None
        self._reading = asyncio.Lock()
        """Guards `_next`, so that no reader overtakes the event that follows a gap."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._feed.close()

    def __aiter__(self) -> AsyncIterator[ClusterEvent]:
        return self

    async def __anext__(self) -> ClusterEvent:
        async with self._reading:
            if self._next is not None:
                event, self._next = self._next, None
                return event
            event, missed = await self._feed.next()
            if missed:
                self._next = event
                return EventsMissed(missed)
            return event

    def push(self, event: ClusterEvent) -> None:
        """Queue an event."""
        self._feed.push(event)

    def end(self, error: CacheError) -> None:
        """End the stream. The reader receives the queued events, then `error`."""
        self._feed.close(error)


class ClusterEventSource:
    """Watches this member's services and publishes their changes to all `ClusterEvents`."""

    def __init__(self, membership: MembershipService, placement: Placement, healer: Healer) -> None:
        self._membership = membership
        self._readers: list[weakref.ref[ClusterEvents]] = []
        self._known: dict[MemberId, Member] = {}
        membership.subscribe(self._on_members)
        membership.note_listeners.append(self._on_noted)
        placement.subscribe(self._on_table)
        healer.listeners.append(lambda report: self.publish(SplitMerged(report)))
        self._on_members()

    def open(self, queue_max: int) -> ClusterEvents:
        """Return a new reader."""
        events = ClusterEvents(queue_max)
        self._readers.append(weakref.ref(events))
        return events

    def close(self) -> None:
        """End every reader; idempotent."""
        for reader in self._living():
            reader.end(ClosedError("the node was closed"))

    def _living(self) -> list[ClusterEvents]:
        living = [(ref, reader) for ref in self._readers if (reader := ref()) is not None]
        self._readers = [ref for ref, _ in living]
        return [reader for _, reader in living]

    def publish(self, event: ClusterEvent) -> None:
        """Queue an event for every reader."""
        for reader in self._living():
            reader.push(event)

    def _on_members(self) -> None:
        live = {member.id: member for member in self._membership.members()}
        before, self._known = self._known, live
        for member in before.values():
            if member.id not in live:
                self.publish(MemberLeft(self._membership.member(member.id) or member))
        for member in live.values():
            if member.id not in before:
                self.publish(MemberJoined(member))

    def _on_noted(self, event: str, member: MemberId) -> None:
        known = self._membership.member(member)
        if event == "member.suspect" and known is not None:
            self.publish(MemberSuspect(known))

    def _on_table(self, old: Table, new: Table) -> None:
        if not self._readers or not old.id:
            return  # The first table of a member moves nothing.
        moved: dict[tuple[MemberId | None, MemberId | None], list[int]] = {}
        for partition, (before, now) in enumerate(
            zip(old.assignments, new.assignments, strict=True)
        ):
            if before.owner != now.owner:
                moved.setdefault((before.owner, now.owner), []).append(partition)
        for (giver, taker), partitions in moved.items():
            self.publish(PartitionMoved(tuple(partitions), giver, taker))
        if lost := new.lost_since(old):
            self.publish(PartitionLost(tuple(lost)))
