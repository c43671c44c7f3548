"""`OwnedPartition`: the owner's state of one partition: who must confirm a record, and who waits for that."""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Protocol

from cache.cluster.ids import MemberId
from cache.cluster.placement.table import Assignment
from cache.cluster.replication.member_store import MemberStore
from cache.cluster.replication.messages import Position
from cache.cluster.replication.replicas import PartitionCopy
from cache.store.changes import Mark

if TYPE_CHECKING:
    from cache.cluster.replication.feed import BackupFeed


class Waiter(Protocol):
    """A response that is held back."""

    def release(self, index: int, *, is_confirmed: bool) -> None:
        """Take note that the record of an outcome is confirmed, or that it never will be."""


class BackupLink:
    """One other holder of one partition, as its owner sees it.

    It is new, then opened, then `is_live`, which lets records flow, and `is_complete` once it has caught up.
    """

    __slots__ = (
        "acked",
        "feed",
        "is_complete",
        "is_live",
        "is_required",
        "is_whole",
        "long_copy_since",
        "missing",
        "needs",
        "owned",
        "position",
    )

    def __init__(self, owned: OwnedPartition, feed: BackupFeed) -> None:
        self.owned = owned
        self.feed = feed
        self.is_live = self.is_complete = self.is_whole = False
        self.is_required = False
        """Whether records wait for it. They do from before a table can list it as in sync."""
        self.acked = -1
        self.needs = 0
        """The last record that may have been confirmed without it."""
        self.position: Position
        self.long_copy_since = math.inf
        self.missing: list[Mark] = []


class OwnedPartition:
    """One partition that this member owns."""

    __slots__ = (
        "_member_store",
        "assignment",
        "confirmed",
        "has_ended",
        "history",
        "invalidating",
        "links",
        "partition",
        "replica",
        "until",
        "waiting",
    )

    def __init__(
        self, replica: PartitionCopy, assignment: Assignment, member_store: MemberStore
    ) -> None:
        self._member_store = member_store
        self.partition = replica.partition
        self.replica = replica
        self.history = replica.history
        self.assignment = assignment
        self.has_ended = False
        self.links: dict[MemberId, BackupLink] = {}
        self.invalidating: dict[object, int] = {}
        """For each batch of invalidations that a reader has yet to confirm: the first record that waits."""
        self.confirmed = -1
        """The last record that all required holders have, and whose earlier rows nobody can read."""
        self.until = -math.inf
        """The store's time until which this member may serve the partition."""
        self.waiting: deque[tuple[int, Waiter, int]] = deque()
        """The number of a record, a response, and the index of the outcome that waits for that record."""

    def advance(self) -> None:
        """Release what the required holders have confirmed."""
        number = confirmed = self.history.number
        for link in self.links.values():
            if link.is_required and link.acked < confirmed:
                confirmed = link.acked
        if self.invalidating:
            confirmed = min(confirmed, min(self.invalidating.values()) - 1)
        self.confirmed = max(self.confirmed, confirmed)
        if self.confirmed == number:
            self._member_store.cells.readable[self.partition] = self.until
        waiting = self.waiting
        while waiting and waiting[0][0] <= self.confirmed:
            _, waiter, index = waiting.popleft()
            waiter.release(index, is_confirmed=True)

    def end(self) -> None:
        """Stop owning the partition."""
        self.has_ended = True
        self.until = self._member_store.cells.readable[self.partition] = -math.inf
        for link in self.links.values():
            link.feed.remove(link)
        self.links.clear()
        while self.waiting:  # These calls are repeated.
            _, waiter, index = self.waiting.popleft()
            waiter.release(index, is_confirmed=False)
