"""The owner's side of the near cache: serves cacheable reads, and reports later changes.

The journal starts with the first such read, and stops after `IDLE_SECONDS` without readers.
"""

from __future__ import annotations

import asyncio
import math
from functools import partial
from random import Random
from typing import Final

from cache.cluster.near.journal import LENGTH, Journal
from cache.cluster.near.messages import GetNear, NearChanges, NearPoll, NearValue
from cache.cluster.owner.changes import ChangeFeed
from cache.cluster.owner.long_poll import LongPoll
from cache.cluster.owner.replies import Handler, ReplyOrFuture
from cache.cluster.replication.entries import EXPIRED, Entry
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import NEVER
from cache.cluster.wire.registry import Reply
from cache.errors import NotOwnerError
from cache.metrics import Metrics

WAKE_DELAY: Final = 0.01
"""Seconds between a change and its report, which limits a reader to a hundred responses a second."""

WAIT_MAX: Final = 20.0
"""Maximum seconds to hold a poll: a third of the largest staleness bound."""

IDLE_SECONDS: Final = 60.0
"""Seconds without readers after which the journal stops: three times `WAIT_MAX`."""

IDLE_CHECK: Final = 1024
"""Number of changes between two checks for remaining readers."""


class NearOwner:
    """Keeps this member's journal, and holds at most one poll for each reader."""

    def __init__(
        self, replication: ReplicationService, changes: ChangeFeed, metrics: Metrics, rng: Random
    ) -> None:
        self.journal_length = LENGTH
        self._replication = replication
        self._changes = changes
        self._clock = replication.clock
        self._rng = rng
        self._journal: Journal | None = None
        self._used_at = 0.0
        self._waiting: dict[str, tuple[LongPoll, NearPoll]] = {}
        self._waking = False
        self._noted = metrics.counter("near.noted")
        metrics.gauge("near.readers", lambda: len(self._waiting))
        self.handlers: dict[type, Handler] = {
            GetNear: self._on_get,
            NearPoll: self._on_poll,
        }

    # -- requests ----------------------------------------------------------------------------

    def _on_get(self, message: GetNear, peer: Peer | None) -> ReplyOrFuture:
        replica = self._replication.serve(message.partition).replica
        journal = self._open()
        journal.follow(message.map)
        if self._replication.serving[message.partition] is not replica:
            raise NotOwnerError(f"partition {message.partition} is about to be served")
        now = self._clock.monotonic()
        remaining = replica.remaining(message.map, message.key, now)
        # Near cache hits do not reset the idle timeout, so the reader has to fetch the entry again in time.
        ends_in = min(
            math.inf if remaining is None else remaining, replica.readable_for(message.map)
        )
        return NearValue(
            value=replica.get(message.map, message.key, now),
            ttl=NEVER if ends_in == math.inf else ends_in,
            journal=journal.number,
            sequence=journal.sequence,
        )

    def _on_poll(self, message: NearPoll, peer: Peer | None) -> ReplyOrFuture:
        self._replication.check_current()
        journal = self._open()
        reader = "" if peer is None else peer.key
        if reader in self._waiting:
            previous, _ = self._waiting[reader]
            previous.respond()
        now = self._clock.monotonic()
        if message.wait <= 0 or journal.since(message.journal, message.sequence) is None:
            return self._news(journal, message, 0.0)
        poll = LongPoll(
            min(message.wait, WAIT_MAX),
            reply=partial(self._reply, message, now),
            on_end=lambda _: self._waiting.pop(reader),
        )
        self._waiting[reader] = (poll, message)
        if message.sequence != journal.sequence:
            self._wake_soon()
        return poll.future

    # -- responses ---------------------------------------------------------------------------

    def _wake_soon(self) -> None:
        if self._waiting and not self._waking:
            self._waking = True
            asyncio.get_running_loop().call_later(WAKE_DELAY, self._wake)

    def _wake(self) -> None:
        self._waking = False
        for poll, message in list(self._waiting.values()):
            if self._journal is None or message.sequence != self._journal.sequence:
                poll.respond()

    def _reply(self, message: NearPoll, arrived_at: float) -> Reply:
        self._replication.check_current()
        kept = self._clock.monotonic() - arrived_at
        return self._news(self._open(), message, kept)

    def _news(self, journal: Journal, poll: NearPoll, kept: float) -> NearChanges:
        changes = journal.since(poll.journal, poll.sequence)
        return NearChanges(
            journal=journal.number,
            sequence=journal.sequence,
            is_complete=changes is not None,
            kept=kept,
            partitions=[partition for partition, _ in changes or ()],
            digests=[digest for _, digest in changes or ()],
        )

    # -- noting ------------------------------------------------------------------------------

    def _open(self) -> Journal:
        self._used_at = self._clock.monotonic()
        if self._journal is None:
            self._journal = Journal(self._rng.getrandbits(63), self.journal_length)
            self._changes.follow(self)
        return self._journal

    def _close(self) -> None:
        """Stop recording changes. A later reader gets a new journal."""
        self._journal = None
        self._changes.leave(self)

    def on_serving(
        self, partition: int, before: PartitionReplica | None, now: PartitionReplica | None
    ) -> None:
        """Invalidate all keys of a partition whose replica is no longer served; see `Follower`."""
        if before is not None:
            assert self._journal is not None, "changes are only listened to for the journal"
            self._journal.note_all(partition)
            self._noted.add()
            self._wake_soon()

    def on_change(
        self,
        partition: int,
        map_name: str,
        key: bytes,
        before: Entry | None,
        after: Entry | None,
        cause: int,
    ) -> None:
        """Record a change; see `Follower`. Expiry is skipped, because readers know the time to live."""
        if cause == EXPIRED:
            return
        assert self._journal is not None, "changes are only listened to for the journal"
        if self._journal.note(partition, map_name, key):
            self._noted.add()
            self._wake_soon()
            is_due = self._journal.sequence % IDLE_CHECK == 0 and not self._waiting
            if is_due and self._clock.monotonic() - self._used_at > IDLE_SECONDS:
                self._close()
