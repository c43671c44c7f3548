"""`BackupFeed`: the stream of records and copies from an owner to one other member, for all partitions.

One message is on its way at a time, so items arrive in order, and those that gather meanwhile share the next
message and its acknowledgement. No record has a future or a timer.
After a failure, each partition is opened again, and catches up from the position that its replica states.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.msgpack import encode

from cache.cluster.ids import Address
from cache.cluster.net.callbacks import Receiver
from cache.cluster.net.messages import Reply
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.replication.messages import (
    Copy,
    Item,
    OpenStream,
    Piece,
    Position,
    Record,
    Replicate,
    Replicated,
)
from cache.cluster.replication.owned import BackupLink
from cache.cluster.replication.replicas import Replicas
from cache.errors import CacheError
from cache.store.changes import KEYS

PIECE_BYTES_MIN: Final = 4 << 10
PIECE_BYTES_MAX: Final = 2 << 20
"""The bounds of a message. It shrinks on a slow link, because the renewals of leases queue behind it."""

TIMEOUT: Final = 10.0
RETRY_MIN: Final = 0.005
RETRY_MAX: Final = 0.25

COPY_ROWS: Final = 512
COPY_ROWS_BUSY: Final = 12
"""Rows of a copy in one message, and that number while callers are being served."""

COPY_PAUSE: Final = 0.002
"""Seconds between two such small steps, which would otherwise keep both members' processors busy."""


class BackupFeed:
    """The stream to one member.

    Args:
        numbers: numbers the messages of all feeds.
        is_busy: returns whether callers are being served.
        on_progress: called when the last copy has ended.
        lease: the length of a lease.
    """

    def __init__(
        self,
        address: Address,
        rpc: RpcEndpoint,
        replicas: Replicas,
        numbers: Iterator[int],
        is_busy: Callable[[], bool],
        on_progress: Callable[[], None],
        lease: float,
    ) -> None:
        self._address = address
        self._rpc = rpc
        self._replicas = replicas
        self._numbers = numbers
        self._is_busy = is_busy
        self._on_progress = on_progress
        self._lease = lease
        self._now = replicas.store.now
        self._frame_bytes = rpc.frame_bytes_max // 2
        self._piece_bytes = 16 * PIECE_BYTES_MIN
        self.links: dict[BackupLink, None] = {}
        self._new: dict[BackupLink, None] = {}
        self._copying: dict[BackupLink, None] = {}
        self._queue: list[tuple[BackupLink, Item]] = []
        self.queued_bytes = 0
        self._sent: list[tuple[BackupLink, Item]] = []
        self._bytes, self._offset = b"", 0
        """The items on their way. If they go in pieces: their encoding, and how much of that is sent."""
        self._receiver = Receiver(self._on_reply)
        self.waits_since = math.inf
        """The store's time since which a message has got no response."""
        self.fails_since = math.inf
        """The store's time since which the member has stored nothing that it was sent."""
        self._is_sending = False
        self._pause = 0.0
        self._retry: asyncio.TimerHandle | None = None
        self._rest: asyncio.TimerHandle | None = None

    @property
    def blocks_since(self) -> float:
        """The store's time since which the writes of a Redis database wait for its whole copy."""
        blocking = (one for one in self._copying if one.is_required and one.is_live)
        return min((one.long_copy_since for one in blocking), default=math.inf)

    def add(self, link: BackupLink) -> None:
        """Begin, or begin again, to bring a replica up to date."""
        link.is_live = link.is_complete = False
        self._copying.pop(link, None)
        self.links[link] = self._new[link] = None

    def remove(self, link: BackupLink) -> None:
        """Send nothing new to a replica."""
        link.is_live = False
        for held in (self.links, self._new, self._copying):
            held.pop(link, None)

    def put(self, link: BackupLink, record: Record, size: int) -> None:
        """Queue a record for the next `flush`."""
        self._queue.append((link, record))
        self.queued_bytes += size

    def close(self) -> None:
        """Stop retrying."""
        for timer in (self._retry, self._rest):
            if timer is not None:
                timer.cancel()

    def flush(self) -> None:
        """Send what has gathered, unless a message is on its way."""
        if self._is_sending:
            return
        if self._new and self._retry is None:
            self._queue += [
                (link, OpenStream(link.owned.partition, link.owned.assignment.epoch))
                for link in self._new
            ]
            self._new.clear()
        if has_copies := bool(self._copying):
            self._is_sending = True  # Reading rows may evict, which flushes.
            try:
                self._copy()
            except CacheError:
                self.restart()
            self._is_sending = False
        if self._queue:
            is_small = not has_copies and 2 * self.queued_bytes < min(
                self._piece_bytes, self._frame_bytes
            )
            self._sent, self._queue, self.queued_bytes = self._queue, [], 0
            items = [item for _, item in self._sent]
            self._bytes, self._offset = b"" if is_small else encode(items), 0
            self._send(items)

    def _copy(self) -> None:
        """Queue the next rows. Writes wait for a replica that is in sync, so its copy goes first."""
        is_urgent = any(link.is_required for link in self._copying)
        room = COPY_ROWS if is_urgent or not self._is_busy() else COPY_ROWS_BUSY
        if room == COPY_ROWS_BUSY:
            if self._rest is not None:
                return
            self._rest = asyncio.get_running_loop().call_later(COPY_PAUSE, self._on_rested)
        while room > 0 and self._copying:
            link = next((one for one in self._copying if one.is_required or not is_urgent), None)
            if link is None:
                return
            owned, databases = link.owned, list[str]()
            if not link.is_live:
                link.is_live = True
                missing = owned.history.missed_at(link.position)
                link.is_whole = missing is None
                if missing is None:
                    missing = self._replicas.marks(owned.partition, is_brief=True)
                    databases = [name for kind, name, *_ in missing if kind == KEYS]
                link.missing = missing
                link.long_copy_since = self._now() if databases else math.inf
            changes = self._replicas.export(link.missing, room, self._piece_bytes)
            self._replicas.copied += len(changes)
            snapshot = None if link.missing else owned.history.export()
            self._queue.append(
                (link, Copy(owned.partition, link.is_whole, changes, snapshot, databases))
            )
            if snapshot is None:
                return
            del self._copying[link]
            room -= 1 + len(changes) + len(snapshot.marks) // 8

    def _send(self, items: list[Item]) -> None:
        """Send items, or the next piece of their encoding if they have one."""
        now = self._now()
        message: Piece | Replicate
        self._is_sending = True
        self.waits_since = min(self.waits_since, now)
        if encoded := self._bytes:
            start = self._offset
            end = self._offset = start + min(self._piece_bytes, self._frame_bytes)
            message = Piece(next(self._numbers), now, encoded[start:end], start, end < len(encoded))
        else:
            message = Replicate(next(self._numbers), now, items)
        self._rpc.send(self._address, message, TIMEOUT, self._receiver)

    def _on_reply(self, reply: Reply | CacheError) -> None:
        self._is_sending, waited_since, size = False, self.waits_since, len(self._bytes)
        if type(reply) is not Replicated:
            self._sent, self._bytes = [], b""
            self.restart()
            return
        self.waits_since = math.inf
        if 2 * size > self._piece_bytes:
            seconds = self._now() - waited_since
            factor = 2 if seconds < self._lease / 16 else 0.5 if seconds > self._lease / 4 else 1
            self._piece_bytes = int(
                min(max(factor * self._piece_bytes, PIECE_BYTES_MIN), PIECE_BYTES_MAX)
            )
        if self._offset < size:
            self._send([])
            return
        sent, self._sent, self._bytes = self._sent, [], b""
        self._is_sending = True  # A released response may cause a write, which flushes.
        try:
            self._acknowledge(sent, reply)
        finally:
            self._is_sending = False
        if self._queue or self._new or self._copying:
            self.flush()

    def _acknowledge(self, sent: list[tuple[BackupLink, Item]], reply: Replicated) -> None:
        if not reply.refused and len(reply.opened) < len(sent):
            self.fails_since = math.inf
        has_caught_up = False
        for link, item in sent:
            if link not in self.links or link in self._new:
                continue
            if reply.refused and item.partition in reply.refused:
                self.add(link)
                self._retry_later()
            elif isinstance(item, Record):
                if link.is_complete:
                    link.acked = item.number
                    link.owned.advance()
            elif isinstance(item, OpenStream):
                has_caught_up |= self._on_opened(link, *reply.opened[item.partition])
            elif item.snapshot is not None:
                has_caught_up |= _complete(link, item.snapshot.number)
        if not reply.refused and self._retry is None:
            self._pause = 0.0
        if not (self._new or self._copying):
            self.fails_since = math.inf
        if has_caught_up and not self._copying:
            self._on_progress()

    def _on_opened(self, link: BackupLink, position: Position, floor: int) -> bool:
        history = link.owned.history
        link.position = position
        if position == history.position and floor <= history.floor:
            link.is_live = True
            return _complete(link, history.number)
        self._copying[link] = None
        return False

    def restart(self) -> None:
        """Drop what is queued, and let each replica catch up."""
        self._queue, self.queued_bytes = [], 0
        for link in self.links:
            self.add(link)
        self._retry_later()

    def _retry_later(self) -> None:
        self.fails_since = min(self.fails_since, self._replicas.store.now())
        if self._retry is None and self.links:
            self._pause = min(2 * self._pause or RETRY_MIN, RETRY_MAX)
            self._retry = asyncio.get_running_loop().call_later(self._pause, self._on_retry)

    def _on_rested(self) -> None:
        self._rest = None
        self.flush()

    def _on_retry(self) -> None:
        self._retry = None
        self.flush()


def _complete(link: BackupLink, number: int) -> bool:
    """Note that a replica has all records up to `number`, and return whether it is not in sync yet."""
    is_new = not link.is_required
    if is_new:
        link.is_required, link.needs = True, link.owned.history.number
    link.is_complete, link.acked = True, number
    link.owned.advance()
    return is_new
