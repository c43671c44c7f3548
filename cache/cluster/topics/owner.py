"""The owner's side of reliable topics: appends messages, and serves readers.

`ring.py` has the rules of places and cursors. The owner builds a ring from its replica on a topic's first
request, and discards it when it stops serving the partition. Waiting readers then poll the next owner.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from cache.cluster.owner.changes import ChangeFeed
from cache.cluster.owner.long_poll import LongPoll
from cache.cluster.owner.replies import Handler, ReplyOrFuture
from cache.cluster.replication.budget import EVICTED_MAX
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import KeyVersion, OperationRecord
from cache.cluster.replication.ownership import Ownership, PendingWrite, after
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.topics.messages import Appended, AppendMessage, Place, ReadTopic, TopicSlice
from cache.cluster.topics.ring import HOLE_TIMEOUT, Ring, Slice
from cache.cluster.topics.stored import (
    TOPIC_PREFIX,
    floors_key,
    is_floors_key,
    map_of,
    message_key,
    pack_floors,
    pack_place,
    partition_for,
    place_of,
    unpack_floors,
    unpack_place,
)
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, NotOwnerError, OverloadedError, RemoteProtocolError
from cache.metrics import Metrics

WAIT_MAX: Final = 20.0
"""Maximum seconds of one long poll."""

READERS_MAX: Final = 10_000
"""Maximum number of waiting readers on this member, over all topics."""

SLICE_COUNT: Final = 512
SLICE_BYTES: Final = 1024 * 1024
"""Limits of one response. A larger message gets a response to itself."""

CONFIRM_INTERVAL: Final = 0.2
"""Seconds before the owner resends a message that a replica did not confirm."""


@dataclass(slots=True, eq=False)
class _Open:
    """A topic whose partition is served here."""

    topic: str
    ownership: Ownership
    ring: Ring = field(default_factory=Ring)
    readers: dict[LongPoll, ReadTopic] = field(default_factory=dict)
    is_waking: bool = False

    def is_pinned(self, place: Place) -> bool:
        """Return whether a message must stay, because a backup beyond the quorum lacks it."""
        pins = self.ownership.replica.pins
        return pins is not None and (map_of(self.topic), message_key(place)) in pins


class TopicOwner:
    """Serves the reliable topics of partitions that this member owns."""

    def __init__(
        self,
        replication: ReplicationService,
        commits: Commits,
        changes: ChangeFeed,
        metrics: Metrics,
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._changes = changes
        self._clock = replication.clock
        self._open: dict[int, dict[str, _Open]] = {}
        self._reader_count = 0
        self._appended = metrics.counter("topics.appended")
        self._overwritten = metrics.counter("topics.overwritten")
        metrics.gauge("topics.readers", lambda: self._reader_count)
        self.handlers: dict[type, Handler] = {
            AppendMessage: self._on_append,
            ReadTopic: self._on_read,
        }

    # -- rings -------------------------------------------------------------------------------------

    def _opened(self, topic: str, partition: int, ownership: Ownership) -> _Open:
        if partition != partition_for(topic, self._replication.config.partition_count):
            raise RemoteProtocolError(f"topic {topic[:64]!r} is not in partition {partition}")
        opened = self._open.get(partition, {}).get(topic)
        if opened is not None and opened.ownership is ownership:
            return opened
        if opened is not None:
            self._close(opened)
        if not self._open:
            self._changes.follow(self)
        opened = _Open(topic, ownership)
        now = self._clock.monotonic()
        for key, entry in ownership.replica.items(map_of(topic), now):
            self._update_ring(opened.ring, key, entry)
        for pending in ownership.writes():
            for map_name, key, _ in pending.changes:
                place = place_of(key) if map_name == map_of(topic) else None
                if place is not None and not pending.is_over:
                    opened.ring.hide(place)
                    self._watch(opened, place, pending)
        self._open.setdefault(partition, {})[topic] = opened
        return opened

    def _update_ring(self, ring: Ring, key: bytes, entry: Entry | None) -> bool:
        """Update `ring` from an entry of its map; return whether the entry is a message."""
        value = None if entry is None else entry.value
        if (place := place_of(key)) is not None:
            if value is None:
                ring.remove(place)
            else:
                ring.put(place, len(value))
            return True
        if value is not None and is_floors_key(key):
            ring.raise_floors(unpack_floors(value))
        return False

    def on_serving(
        self, partition: int, before: PartitionReplica | None, now: PartitionReplica | None
    ) -> None:
        """Close the topics of a partition that is no longer served here."""
        if now is None:
            for opened in list(self._open.get(partition, {}).values()):
                self._close(opened)

    def on_change(
        self,
        partition: int,
        map_name: str,
        key: bytes,
        before: Entry | None,
        after: Entry | None,
        cause: int,
    ) -> None:
        """Update a topic's ring, because merges and evictions also change its messages."""
        if map_name.startswith(TOPIC_PREFIX):
            opened = self._open.get(partition, {}).get(map_name[len(TOPIC_PREFIX) :])
            if opened is not None and self._update_ring(opened.ring, key, after):
                self._wake_soon(opened)

    def _close_if_unused(self, opened: _Open) -> None:
        """Discard a topic without messages and readers, because reading a name must not cost memory."""
        is_open = self._open.get(opened.ownership.partition, {}).get(opened.topic) is opened
        if is_open and opened.ring.is_blank and not opened.readers:
            self._close(opened)

    def _close(self, opened: _Open) -> None:
        partition = opened.ownership.partition
        topics = self._open[partition]
        del topics[opened.topic]
        if not topics:
            del self._open[partition]
        for reader in list(opened.readers):
            reader.fail(NotOwnerError(f"topic {opened.topic!r} is not served here any more"))
        if not self._open:
            self._changes.leave(self)

    # -- appending ---------------------------------------------------------------------------------

    def _on_append(self, message: AppendMessage, peer: Peer | None) -> ReplyOrFuture:
        self._replication.check_size(message.topic.encode(), message.value)
        ownership = self._replication.admit(message.partition)
        opened = self._opened(message.topic, message.partition, ownership)
        done = self._replication.find(ownership, message.operation, message.finished_below)
        if done is not None:
            return self._repeat(ownership, done)
        stamper = self._replication.stamper(map_of(message.topic))
        appended = stamper.live(message.value, stamper.expires_at(-1))
        place = opened.ring.append(appended.hlc, appended.origin, len(message.value))
        map_name, key = map_of(message.topic), message_key(place)
        changes = [(map_name, key, appended)]
        dropping: list[KeyVersion] = []
        if removed := opened.ring.evict(message.capacity, message.capacity_bytes, opened.is_pinned):
            self._overwritten.add(len(removed))
            floors = pack_floors(opened.ring.floors())
            entry = stamper.live(floors, appended.expires_at)
            changes.append((map_name, floors_key(appended.origin), entry))
            dropping = _versions(ownership.replica, map_name, removed)
        record = OperationRecord(message.operation, map_name, key, pack_place(place))
        self._appended.add()
        pending = self._commits.commit(
            ownership, changes, [record], dropping=dropping[:EVICTED_MAX]
        )
        self._commits.drop(ownership, dropping[EVICTED_MAX:])  # All at once could exceed a frame.
        return self._after(opened, place, pending)

    def _after(self, opened: _Open, place: Place, pending: PendingWrite | None) -> ReplyOrFuture:
        reply = Appended(place)
        if pending is None:
            self._show(opened, place)
            return reply
        self._watch(opened, place, pending)
        return after(reply, pending)

    def _repeat(self, ownership: Ownership, done: OperationRecord) -> ReplyOrFuture:
        """Respond to a retry without appending again, once the replicas have the original message."""
        reply = Appended(unpack_place(done.result or b""))
        pending = self._commits.repeat(ownership, done, (done.map, done.key))
        return reply if pending is None else after(reply, pending)

    def _watch(self, opened: _Open, place: Place, pending: PendingWrite) -> None:
        """Show a message to readers once the replicas have confirmed its write."""

        def ended(error: CacheError | None) -> None:
            if error is None:
                self._show(opened, place)
            elif pending.is_overdue:
                pending.watch_overdue(ended)
            else:
                loop = asyncio.get_running_loop()
                loop.call_later(CONFIRM_INTERVAL, self._confirm_again, opened, place)

        pending.watch(ended)

    def _confirm_again(self, opened: _Open, place: Place) -> None:
        """Resend an unconfirmed message. Readers do not see it until the replicas confirm it."""
        ownership = opened.ownership
        if self._replication.owned.get(ownership.partition) is not ownership:
            return
        map_name, key = map_of(opened.topic), message_key(place)
        held = ownership.replica.entry(map_name, key)
        if held is None or held.value is None:
            opened.ring.remove(place)
            return
        pending = self._commits.commit(ownership, [(map_name, key, held)], merging=True)
        if pending is None:
            self._show(opened, place)
        else:
            self._watch(opened, place, pending)

    def _show(self, opened: _Open, place: Place) -> None:
        opened.ring.confirm(place)
        self._wake_soon(opened)

    # -- reading -----------------------------------------------------------------------------------

    def _on_read(self, message: ReadTopic, peer: Peer | None) -> ReplyOrFuture:
        ownership = self._replication.serve(message.partition)
        opened = self._opened(message.topic, message.partition, ownership)
        found = self._read(opened, message)
        if found or message.cursor is None or message.wait <= 0:
            self._close_if_unused(opened)
            return self._slice(opened, found)
        if self._reader_count >= READERS_MAX:
            self._close_if_unused(opened)
            raise OverloadedError(
                f"{READERS_MAX} readers of reliable topics wait here, which is the limit"
            )
        reader = LongPoll(
            min(message.wait, WAIT_MAX),
            reply=partial(self._reply, opened, message),
            on_end=partial(self._leave, opened),
        )
        if found.waits:
            reader.respond_within(HOLE_TIMEOUT)
        opened.readers[reader] = message
        self._reader_count += 1
        return reader.future

    def _read(self, opened: _Open, message: ReadTopic) -> Slice:
        if message.cursor is None:
            return Slice(cursor=opened.ring.present())
        return opened.ring.read(
            {(timestamp, origin): number for timestamp, origin, number in message.cursor},
            limit=min(max(1, message.limit), SLICE_COUNT),
            limit_bytes=SLICE_BYTES,
            now=self._clock.monotonic(),
        )

    def _slice(self, opened: _Open, found: Slice) -> Reply:
        replica, map_name = opened.ownership.replica, map_of(opened.topic)
        entries = [replica.entry(map_name, message_key(place)) for place in found.places]
        return TopicSlice(
            places=found.places,
            values=[b"" if entry is None else entry.value or b"" for entry in entries],
            missed=found.missed,
            cursor=[(*name, number) for name, number in found.cursor.items()],
            missed_after=found.missed_after,
        )

    def _leave(self, opened: _Open, reader: LongPoll) -> None:
        del opened.readers[reader]
        self._reader_count -= 1
        self._close_if_unused(opened)

    def _wake_soon(self, opened: _Open) -> None:
        if opened.readers and not opened.is_waking:
            opened.is_waking = True
            asyncio.get_running_loop().call_soon(self._wake, opened)

    def _wake(self, opened: _Open) -> None:
        opened.is_waking = False
        for reader, message in list(opened.readers.items()):
            found = self._read(opened, message)
            if found:
                reader.respond()
            elif found.waits:
                reader.respond_within(HOLE_TIMEOUT)

    def _reply(self, opened: _Open, message: ReadTopic) -> Reply:
        self._replication.serve(opened.ownership.partition)
        return self._slice(opened, self._read(opened, message))


def _versions(
    replica: PartitionReplica, map_name: str, places: Sequence[Place]
) -> list[KeyVersion]:
    """Return the keys and versions of evicted messages, so that the replicas drop them."""
    keys = map(message_key, places)
    return [KeyVersion(map_name, key, *replica.version(map_name, key)) for key in keys]
