"""The owner's side of entry events: logs the changes of maps that have listeners, and serves their polls."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Final

from cache.cluster.entry_events.log import EVENT_BEGINS, EventLog, LoggedChange, changes_of
from cache.cluster.entry_events.messages import EntryChanges, WatchEntries
from cache.cluster.owner.changes import ChangeFeed
from cache.cluster.owner.long_poll import LongPoll
from cache.cluster.owner.replies import Handler, ReplyOrFuture
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply
from cache.errors import OverloadedError
from cache.metrics import Metrics

WAIT_MAX: Final = 20.0
IDLE_SECONDS: Final = 60.0
"""Seconds without a poll after which the owner stops logging a map."""

SWEEP_INTERVAL: Final = 5.0
MAPS_MAX: Final = 256
"""Maximum number of logs. A further one replaces the log that has been idle for longest."""

BETWEEN_POLLS: Final = 1.0
"""Seconds after a poll in which its log is not replaced, because the listener's next poll is on its way."""

WAITING_MAX: Final = 10_000
BATCH_COUNT: Final = 512
BATCH_BYTES: Final = 1024 * 1024
"""Limits of one response: changes examined, and bytes of values sent."""

UNKNOWN_OWNER: Final = b"?"
"""Replaces the former owner's id in the log if the settling has changed the map. Readers then see a gap."""


class _Watched:
    def __init__(self, log: EventLog) -> None:
        self.log = log
        self.used_at = 0.0
        self.waiting: dict[LongPoll, WatchEntries] = {}
        self.is_waking = False


class EventOwner:
    """Keeps this member's event logs."""

    def __init__(
        self, replication: ReplicationService, changes: ChangeFeed, metrics: Metrics, rng: Random
    ) -> None:
        self._replication = replication
        self._changes = changes
        self._clock = replication.clock
        self._rng = rng
        self._maps: dict[str, _Watched] = {}
        self._waiting_count = 0
        self._invalidating = False
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._noted = metrics.counter("events.noted")
        metrics.gauge("events.listeners", lambda: self._waiting_count)
        self.handlers: dict[type, Handler] = {
            WatchEntries: self._on_watch,
        }

    # -- logging -----------------------------------------------------------------------------------

    @contextmanager
    def invalidating(self) -> Iterator[None]:
        """Report deletes inside this block as invalidations. The block must not await."""
        self._invalidating = True
        try:
            yield
        finally:
            self._invalidating = False

    def on_serving(
        self, partition: int, before: PartitionReplica | None, now: PartitionReplica | None
    ) -> None:
        """Log that a partition starts here, so that readers order its events after the former owner's.

        A partition that stops reports no more changes, but its unconfirmed writes can still be rolled back.
        """
        if now is not None:
            owned = self._replication.owned[partition]
            former = (owned.former_owner or "").encode()
            for name in self._maps:
                key = UNKNOWN_OWNER if name in owned.merged_maps else former
                self._note(
                    name, LoggedChange(EVENT_BEGINS, key, None, self._replication.next_timestamp())
                )
        elif (ownership := self._replication.owned.get(partition)) is not None:
            for name in self._maps:
                for write in ownership.unconfirmed(name).values():
                    write.future.add_done_callback(partial(self._discard_if_failed, name))

    def _discard_if_failed(self, map_name: str, write: asyncio.Future[None]) -> None:
        """Discard a log that may lack the rollback of `write`, so that readers see a gap."""
        if (write.cancelled() or write.exception()) and map_name in self._maps:
            self._discard(map_name)

    def on_change(
        self,
        partition: int,
        map_name: str,
        key: bytes,
        before: Entry | None,
        after: Entry | None,
        cause: int,
    ) -> None:
        """Log the change if the map has listeners."""
        if map_name in self._maps and self._replication.stalled:
            # A new owner may have logged this change already. Without the log, readers see a gap.
            self._discard(map_name)
        elif map_name in self._maps:
            now, invalidating = self._clock.monotonic(), self._invalidating
            for change in changes_of(key, before, after, cause, now=now, invalidating=invalidating):
                self._noted.add()
                self._note(map_name, change)

    def _note(self, map_name: str, change: LoggedChange) -> None:
        watched = self._maps[map_name]
        watched.log.add(change)
        if watched.waiting and not watched.is_waking:
            watched.is_waking = True
            asyncio.get_running_loop().call_soon(self._wake, watched)

    def _idle(self, seconds: float) -> list[str]:
        """Return the maps that have had no poll for `seconds`."""
        since = self._clock.monotonic() - seconds
        return [
            name for name, one in self._maps.items() if not one.waiting and one.used_at <= since
        ]

    def _sweep(self) -> None:
        """Discard idle logs with their values, and repeat that while there are logs."""
        for name in self._idle(IDLE_SECONDS):
            self._discard(name)
        loop = asyncio.get_running_loop()
        self._sweep_timer = loop.call_later(SWEEP_INTERVAL, self._sweep) if self._maps else None

    def _discard(self, map_name: str) -> None:
        watched = self._maps.pop(map_name)
        for poll in list(watched.waiting):
            poll.respond()
        if not self._maps:
            self._changes.leave(self)

    def _open(self, map_name: str) -> _Watched:
        watched = self._maps.get(map_name)
        if watched is None:
            if len(self._maps) >= MAPS_MAX and (idle := self._idle(BETWEEN_POLLS)):
                self._discard(min(idle, key=lambda name: self._maps[name].used_at))
            if len(self._maps) >= MAPS_MAX:
                raise OverloadedError(
                    f"{MAPS_MAX} maps have listeners on this member, which is the limit"
                )
            owned = sum(replica is not None for replica in self._replication.serving)
            log = EventLog(1 + self._rng.getrandbits(62), owned)
            if not self._maps:
                # Follow first, because that reports the partitions that are already served.
                self._changes.follow(self)
            watched = self._maps[map_name] = _Watched(log)
        watched.used_at = self._clock.monotonic()
        if self._sweep_timer is None:
            self._sweep()
        return watched

    # -- polls -------------------------------------------------------------------------------------

    def _on_watch(self, message: WatchEntries, peer: Peer | None) -> ReplyOrFuture:
        self._replication.check_current()
        watched = self._open(message.map)
        found = self._found(watched, message)
        says_something = found.kinds or found.missed or found.sequence < found.latest
        if says_something or message.journal != found.journal or message.wait <= 0:
            return found
        if self._waiting_count >= WAITING_MAX:
            raise OverloadedError(f"{WAITING_MAX} listeners wait here, which is the limit")
        poll = LongPoll(
            min(message.wait, WAIT_MAX),
            reply=partial(self._reply, watched, message),
            on_end=partial(self._leave, watched),
        )
        watched.waiting[poll] = message
        self._waiting_count += 1
        return poll.future

    def _leave(self, watched: _Watched, poll: LongPoll) -> None:
        del watched.waiting[poll]
        self._waiting_count -= 1

    def _wake(self, watched: _Watched) -> None:
        watched.is_waking = False
        for poll, message in list(watched.waiting.items()):
            found = self._found(watched, message)
            # Also respond after many changes that do not match, or every wake would scan them again.
            if found.kinds or found.missed or found.sequence - message.sequence > BATCH_COUNT // 2:
                poll.respond()

    def _reply(self, watched: _Watched, message: WatchEntries) -> Reply:
        self._replication.check_current()
        watched.used_at = self._clock.monotonic()
        return self._found(watched, message)

    def _found(self, watched: _Watched, poll: WatchEntries) -> EntryChanges:
        log = watched.log
        sequence, missed, changes = log.sequence, 0, list[LoggedChange]()
        if poll.journal == log.number:
            missed, changes = log.since(poll.sequence)
            sequence = poll.sequence + missed
        elif poll.journal == -1:
            missed, changes = log.since(0)
            sequence = missed
            missed = -1 if missed or log.owned_at_start else 0
        elif poll.journal != 0:
            missed = -1
        columns: list[tuple[int, LoggedChange]] = []
        size = 0
        for change in changes[:BATCH_COUNT]:
            if size > BATCH_BYTES:
                break
            sequence += 1
            if _wants(poll, change):
                columns.append((sequence, change))
                size += len(change.value or b"") if poll.include_value else 0
        return EntryChanges(
            journal=log.number,
            sequence=sequence,
            latest=log.sequence,
            missed=missed,
            owned=sum(replica is not None for replica in self._replication.serving),
            sequences=[number for number, _ in columns],
            kinds=[change.kind for _, change in columns],
            keys=[change.key for _, change in columns],
            values=[change.value if poll.include_value else None for _, change in columns],
            timestamps=[change.timestamp for _, change in columns],
            member=self._replication.member,
        )


def _wants(poll: WatchEntries, change: LoggedChange) -> bool:
    if change.kind == EVENT_BEGINS:
        return True
    if change.kind not in poll.kinds or (poll.key is not None and change.key != poll.key):
        return False
    return not poll.prefix or change.key.startswith((b"s" + poll.prefix, b"b" + poll.prefix))
