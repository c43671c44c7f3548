"""The caller's side of entry events: receives the changes of a map from all its owners.

The reader keeps one long poll open to every member. After a partition moves, the new owner's events must
follow the old owner's. So when a member reports that it starts serving a partition, the reader runs a round:

1. It holds events back, and polls every member once more. The responses include all the old owner logged.
2. It delivers the events in version order, up to the first partition start that it learned of in this round.
3. If there was such a start, it runs another round.

A start names the old owner. If the reader has never seen that member serve, or lost a part of its log, it
reports a gap there. An earlier report is not enough, because older events of other members may follow it.
"""

from __future__ import annotations

import asyncio
import math
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal, Self, get_args

import msgpack

from cache.cluster.entry_events.log import EVENT_BEGINS
from cache.cluster.entry_events.messages import EntryChanges, WatchEntries
from cache.cluster.ids import MemberId
from cache.cluster.routing.access import MapAccess
from cache.cluster.wire.registry import Reply
from cache.codec import decode_key
from cache.errors import CacheError, ClosedError, ConfigError
from cache.features.events import EntryEvent, EventsMissed
from cache.keys import Key

EventKind = Literal["created", "updated", "removed", "expired", "evicted", "invalidated"]
KINDS: Final[tuple[EventKind, ...]] = get_args(EventKind)

UNKNOWN_GAP: Final = EventsMissed(None)

WAIT: Final = 10.0
"""Seconds that a member may delay its response to a poll."""

RESPONSE_TIMEOUT: Final = 1.0
RETRY_INTERVAL: Final = 0.2
ALL: Final = -1
"""Journal number that requests everything in the member's log."""

UNKNOWN: Final = -2
"""Journal number that matches no log. The member reports a possible gap and continues from the present."""


FORMER_MAX: Final = 64
"""Maximum number of former members that a reader remembers."""


class _Source:
    """The reader's position in the event log of one member."""

    def __init__(self, journal: int, sequence: int = 0, owned: int = 0) -> None:
        self.journal = journal
        self.sequence = sequence
        self.owned = owned
        """Partitions that the member serves, and at least 1 while its log has unread changes."""
        self.has_served = owned > 0
        self.read = (journal, sequence)
        self.poll: asyncio.Future[Reply] | None = None
        self.retry_at = -math.inf
        self.is_due = False
        """Whether the current round still waits for this member."""
        self.has_gap = False
        """Whether the running series of rounds has skipped a part of this member's log."""

    @property
    def is_gapless(self) -> bool:
        """Whether the reader has seen this member serve, and has skipped none of its log in these rounds."""
        return self.has_served and not self.has_gap


@dataclass(slots=True)
class _HeldBack:
    order: float
    source: _Source | None
    event: EntryEvent | EventsMissed


class EntryEvents:
    """The events of a map's entries, from `DistributedMap.events`. Use `async with`, then `async for`.

    Guarantees:
        Consistency: events of one key arrive once each, in the order in which its owners applied them.
            Different keys have no order. Events report what the owner applied, including a write that
            was rolled back, or never acknowledged because the owner died.
        Under partition: each side receives the events of its own owners. Changes made by the merge arrive
            after the split heals.
        Loss is reported by: `EventsMissed`, before any later event. An owner keeps 4,096 changes (8 MiB) per
            map. A slower reader gets an upper bound of how many it missed. If an owner dies, the reader
            gets `count=None`: it may have missed some. A graceful leave can have the same result.
            With `after=…` delivery is at least once: a few events may repeat.
        Tested by: test_entry_events.py, tests/unit/cluster/entry_events/test_log.py.
    """

    def __init__(
        self,
        access: MapAccess,
        *,
        kinds: Iterable[EventKind] | None,
        key: Key | None,
        prefix: str | None,
        include_value: bool,
        after: str | None,
    ) -> None:
        wanted = KINDS if kinds is None else tuple(kinds)
        if not wanted or any(kind not in KINDS for kind in wanted):
            raise ConfigError(f"kinds={wanted!r}: give one or more of {KINDS}")
        if key is not None and prefix is not None:
            raise ConfigError("key and prefix: give one of them")
        self._access = access
        self._router = access.router
        self._kinds = [1 + KINDS.index(kind) for kind in wanted]
        self._key = None if key is None else access.locate(key)[0]
        self._prefix = (prefix or "").encode()
        self._include_value = bool(include_value)
        self._sources = {} if after is None else _parse(after)
        self._resumes = after is not None
        self._former: dict[MemberId, bool] = {}
        """Members that left or died, and whether the reader saw each one serve and then hand over everything.
        If one returns, the reader does not replay its log.
        """
        self._queue: deque[tuple[_Source | None, int, EntryEvent | EventsMissed]] = deque()
        self._held_back: list[_HeldBack] = []
        self._beginnings: dict[tuple[int, MemberId], int] = {}
        """The timestamp and old owner of each partition start, and the round in which it was received."""
        self._round = 0
        self._in_round = False
        self._state = "new"

    @property
    def token(self) -> str:
        """The reader's position. Store it anywhere, and resume with `events(after=…)`."""
        started = [(m, s) for m, s in sorted(self._sources.items()) if s.read[0] != ALL]
        places = [[m, *(s.read if s.read[0] > 0 else (UNKNOWN, 0)), s.owned] for m, s in started]
        places += [[member, UNKNOWN, 0, 0] for member in self._former]
        packed: bytes = msgpack.packb(places)
        return urlsafe_b64encode(packed).decode()

    async def __aenter__(self) -> Self:
        if self._state != "new":
            raise ClosedError("these events were entered before; call `events()` again")
        self._state = "open"
        self._follow_members(at_start=True)
        starting = [source for source in self._sources.values() if source.journal == 0]
        self._poll(wait=0.0)
        polls = [source.poll for source in starting if source.poll is not None]
        if polls:
            await asyncio.wait(polls, timeout=RESPONSE_TIMEOUT)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._state = "closed"
        for source in self._sources.values():
            self._cancel_poll(source)

    def __aiter__(self) -> AsyncIterator[EntryEvent | EventsMissed]:
        return self

    async def __anext__(self) -> EntryEvent | EventsMissed:
        if self._state == "new":
            raise ClosedError("enter the events first, `async with users.events() as events`")
        while self._state == "open":
            if self._queue:
                source, sequence, event = self._queue.popleft()
                if source is not None:
                    source.read = (source.journal, sequence)
                if not self._queue and not self._held_back:
                    for source in self._sources.values():
                        source.read = (source.journal, source.sequence)
                return event
            await self._listen()
        raise StopAsyncIteration

    # -- listening ---------------------------------------------------------------------------------

    async def _listen(self) -> None:
        """Wait for the next responses, and process them."""
        if self._router.is_closed:
            raise ClosedError("the node is closed")
        table = self._router.next_table()
        self._follow_members(at_start=False)
        self._poll(wait=0.0 if self._in_round else WAIT)
        waiting: list[asyncio.Future[Any]] = [table]  # Any: replies, and the table's None
        waiting += [s.poll for s in self._sources.values() if s.poll is not None]
        await asyncio.wait(waiting, timeout=RETRY_INTERVAL, return_when=asyncio.FIRST_COMPLETED)
        for member, source in list(self._sources.items()):
            if source.poll is not None and source.poll.done():
                self._receive(source, _reply_of(member, source.poll))
        if self._in_round and not any(s.is_due for s in self._sources.values()):
            self._end_round()

    def _follow_members(self, *, at_start: bool) -> None:
        addresses = self._router.addresses
        for member in list(self._sources):
            if member not in addresses:
                source = self._sources.pop(member)
                self._cancel_poll(source)
                if source.owned:
                    # The gap follows this member's events, which may still be held back.
                    orders = [held.order for held in self._held_back if held.source is source]
                    self._missed(source, UNKNOWN_GAP, order=max(orders, default=0))
                self._former[member] = source.is_gapless and not source.owned
                if len(self._former) > FORMER_MAX:
                    del self._former[next(iter(self._former))]
        for member in addresses:
            if member not in self._sources:
                begins_now = at_start and not self._resumes
                self._sources[member] = _Source(0 if begins_now else ALL)
            if member in self._former:
                # The member was declared dead. Its log is older than the events received since.
                del self._former[member]
                self._sources[member] = _Source(UNKNOWN)

    def _poll(self, wait: float) -> None:
        now = self._router.clock.monotonic()
        for member, source in self._sources.items():
            is_wanted = source.is_due or not self._in_round
            if source.poll is None and is_wanted and now >= source.retry_at:
                request = WatchEntries(
                    map=self._access.name,
                    journal=source.journal,
                    sequence=source.sequence,
                    kinds=self._kinds,
                    key=self._key,
                    prefix=self._prefix,
                    include_value=self._include_value,
                    wait=wait,
                )
                source.poll = self._router.send_once(member, request, wait + RESPONSE_TIMEOUT)

    def _cancel_poll(self, source: _Source) -> None:
        if source.poll is not None:
            source.poll.cancel()
            source.poll = None

    def _receive(self, source: _Source, reply: EntryChanges | None) -> None:
        source.poll = None
        if reply is None:
            source.retry_at = self._router.clock.monotonic() + RETRY_INTERVAL
            if source.is_due or source.journal == 0:
                # Continue without this member. Events that it logs until it responds count as missed.
                source.has_gap |= source.is_due
                source.is_due = False
                source.journal = UNKNOWN
            return
        source.is_due = source.is_due and reply.sequence < reply.latest
        if not self._in_round and (EVENT_BEGINS in reply.kinds or reply.missed < 0):
            self._begin_round()
        if reply.missed:
            source.has_gap |= self._in_round
            gap = EventsMissed(reply.missed) if reply.missed > 0 else UNKNOWN_GAP
            self._missed(source, gap, order=min(reply.timestamps, default=math.inf))
        source.owned = max(reply.owned, int(reply.sequence < reply.latest))
        source.has_served |= reply.owned > 0 or EVENT_BEGINS in reply.kinds
        source.journal, source.sequence = reply.journal, reply.sequence
        if self._in_round:
            self._hold_back(source, reply)
        else:
            self._deliver(source, reply)

    def _deliver(self, source: _Source, reply: EntryChanges) -> None:
        columns = zip(reply.sequences, reply.kinds, reply.keys, reply.values, strict=True)
        for sequence, kind, key, value in columns:
            self._queue.append((source, sequence, self._event(kind, key, value)))
        if not self._queue:
            source.read = (source.journal, source.sequence)

    def _event(self, kind: int, key: bytes, value: bytes | None) -> EntryEvent:
        decoded = None if value is None else self._access.decode(value)
        return EntryEvent(KINDS[kind - 1], decode_key(key), decoded)

    def _missed(self, source: _Source | None, gap: EventsMissed, *, order: float) -> None:
        """Report a gap. A round sorts the report by `order`, so that no older event follows it."""
        if self._in_round:
            self._held_back.append(_HeldBack(order, source, gap))
        else:
            self._queue.append((None, 0, gap))

    # -- rounds ------------------------------------------------------------------------------------

    def _begin_round(self) -> None:
        self._in_round = True
        self._round += 1
        for source in self._sources.values():
            self._cancel_poll(source)
            source.is_due = True

    def _hold_back(self, source: _Source, reply: EntryChanges) -> None:
        """Hold back the events of `reply` until the round ends. Those of one key keep their order."""
        for held in self._held_back:
            if held.source is source and held.order == math.inf:  # A gap that came without events.
                held.order = min(reply.timestamps, default=math.inf)
        latest: dict[Key, float] = {
            held.event.key: held.order
            for held in self._held_back
            if held.source is source and isinstance(held.event, EntryEvent)
        }
        columns = zip(reply.kinds, reply.keys, reply.values, reply.timestamps, strict=True)
        for kind, key, value, timestamp in columns:
            if kind == EVENT_BEGINS:
                self._beginnings[timestamp, MemberId(key.decode(errors="replace"))] = self._round
                continue
            event = self._event(kind, key, value)
            order = latest[event.key] = max(timestamp, latest.get(event.key, 0))
            self._held_back.append(_HeldBack(order, source, event))

    def _end_round(self) -> None:
        new = {start: n for start, n in self._beginnings.items() if n == self._round}
        # The old owners of the earlier starts have been polled since, if they are still members.
        gapless = self._former | {member: one.is_gapless for member, one in self._sources.items()}
        for timestamp, owner in self._beginnings:
            if (timestamp, owner) not in new and owner and not gapless.get(owner):
                self._missed(None, UNKNOWN_GAP, order=timestamp)
        self._beginnings = new
        until = min((timestamp for timestamp, _ in new), default=math.inf)
        self._held_back.sort(key=lambda held: held.order)
        given = [held for held in self._held_back if held.order < until or not new]
        self._held_back = self._held_back[len(given) :]
        for held in given:
            if not (self._queue and self._queue[-1][2] == held.event == UNKNOWN_GAP):
                self._queue.append((None, 0, held.event))
        if new:
            self._begin_round()
        else:
            self._in_round = False
            for source in self._sources.values():
                source.has_gap = False


def _reply_of(member: MemberId, poll: asyncio.Future[Reply]) -> EntryChanges | None:
    """Return the member's response to a finished poll, or None if the member did not respond.

    A successor at the same address may respond instead. The reader gets that log under the successor's id.
    """
    if isinstance(poll.exception(), CacheError):
        return None
    reply = poll.result()
    assert isinstance(reply, EntryChanges)
    return reply if reply.member == member else None


def _parse(token: str) -> dict[MemberId, _Source]:
    try:
        places = msgpack.unpackb(urlsafe_b64decode(token))
        return {
            MemberId(str(member)): _Source(int(journal), int(sequence), int(owned))
            for member, journal, sequence, owned in places
        }
    except (ValueError, TypeError, AttributeError, msgpack.exceptions.UnpackException) as error:
        raise ConfigError(f"after={token!r}: give the `token` of events") from error
