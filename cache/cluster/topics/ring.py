"""The owner's index of the messages of one reliable topic. Pure.

A topic is a set of *segments*, one per ownership of its partition. A segment is named by the timestamp of its
first message and by its writer, and numbers its messages 1, 2, 3 … Segment and number form a message's
*place*. Places stay unique through crashes, migrations and splits, so replicas merge by union. A reader's
*cursor* records how far it has read each segment. The cursor shows which messages are new, which are gone
(missing numbers), and which came late (a segment from the other side of a split).

Rules:

* A message becomes visible when every replica has it, so that a crash never undoes a message that was read.
* A segment is read in order. A reader waits `HOLE_TIMEOUT` seconds for a missing number, because replicas
  merge in any order. Then the number counts as missed, as do evicted numbers (at or below the *floor*).
* Segments are read one after the other, the oldest first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from sortedcontainers import SortedDict

from cache.cluster.topics.messages import CURSOR_MAX, Place

HOLE_TIMEOUT: Final = 3.0
"""Seconds that readers wait for a missing message. After a split, replicas are offered once a second."""

Segment = tuple[int, int]
"""(timestamp of the segment's first message, origin of the member that wrote it)."""

Cursor = Mapping[Segment, int]
"""The last number read in each segment."""


class _Segment:
    __slots__ = ("floor", "high", "holes", "sizes", "unconfirmed")

    def __init__(self) -> None:
        self.floor = 0
        """All messages up to this number were evicted."""
        self.high = 0
        """The highest number ever seen."""
        self.sizes: SortedDict[int, int] = SortedDict()
        """Bytes of each message that is here, by number."""
        self.unconfirmed: dict[int, None] = {}
        self.holes: dict[int, float] = {}
        """Missing numbers, and when a reader first reached each."""


@dataclass(slots=True)
class Slice:
    """The result of one read."""

    places: list[Place] = field(default_factory=list)
    missed: list[int] = field(default_factory=list)
    cursor: dict[Segment, int] = field(default_factory=dict)
    missed_after: int = 0
    waits: bool = False
    """Whether the slice ends at a message that may still arrive. Read again after `HOLE_TIMEOUT`."""

    def __bool__(self) -> bool:
        return bool(self.places or self.missed_after)


class Ring:
    """Places of the messages of one topic."""

    def __init__(self) -> None:
        self._segments: SortedDict[Segment, _Segment] = SortedDict()
        self._own: Segment | None = None
        self.count = 0
        self.size_bytes = 0

    @property
    def is_blank(self) -> bool:
        """Whether the ring knows of no message, stored or evicted."""
        return not self._segments

    # -- stored messages ---------------------------------------------------------------------------

    def put(self, place: Place, size_bytes: int) -> None:
        """Record a stored message; idempotent."""
        segment = self._segment(place[:2])
        number = place[2]
        if number in segment.sizes:
            return
        segment.sizes[number] = size_bytes
        segment.high = max(segment.high, number)
        segment.holes.pop(number, None)
        self.count += 1
        self.size_bytes += size_bytes

    def remove(self, place: Place) -> None:
        """Record that a message is no longer stored."""
        segment = self._segments.get(place[:2])
        if segment is not None and (size := segment.sizes.pop(place[2], None)) is not None:
            segment.unconfirmed.pop(place[2], None)
            self.count -= 1
            self.size_bytes -= size

    def raise_floors(self, floors: Iterable[Place]) -> None:
        """Record evictions by this owner or by former owners."""
        for timestamp, origin, floor in floors:
            segment = self._segment((timestamp, origin))
            segment.floor = max(segment.floor, floor)
            segment.high = max(segment.high, floor)

    def floors(self) -> list[Place]:
        """Return the last evicted place of each of the latest segments."""
        return [(*name, s.floor) for name, s in self._segments.items() if s.floor][-CURSOR_MAX:]

    def _segment(self, name: Segment) -> _Segment:
        if name not in self._segments:
            self._segments[name] = _Segment()
        return self._segments[name]

    # -- adding ------------------------------------------------------------------------------------

    def append(self, timestamp: int, origin: int, size_bytes: int) -> Place:
        """Assign a place to a new message, which stays hidden until `confirm`."""
        if self._own is None:
            self._own = (timestamp, origin)
        segment = self._segment(self._own)
        place = (*self._own, segment.high + 1)
        segment.unconfirmed[place[2]] = None
        self.put(place, size_bytes)
        return place

    def hide(self, place: Place) -> None:
        """Hide a message until `confirm`, because a replica may lack it."""
        self._segment(place[:2]).unconfirmed[place[2]] = None

    def confirm(self, place: Place) -> None:
        """Make a message visible, because the replicas have it."""
        self._segment(place[:2]).unconfirmed.pop(place[2], None)

    def evict(
        self,
        capacity: int,
        capacity_bytes: int,
        is_pinned: Callable[[Place], bool] = lambda _: False,
    ) -> list[Place]:
        """Evict the oldest confirmed messages beyond the capacity, up to a pinned one; return their places.

        The ring keeps `CURSOR_MAX` segments, because a cursor cannot hold more. The oldest of them keeps only
        its floor, so that a reader from an earlier segment learns that it has missed messages.
        """
        removed: list[Place] = []
        excess = len(self._segments) - (CURSOR_MAX - 1)
        for index, (name, segment) in enumerate(list(self._segments.items())):
            while segment.sizes and (
                index < excess or self.count > capacity or self.size_bytes > capacity_bytes
            ):
                number = segment.sizes.peekitem(0)[0]
                place = (*name, number)
                if self.count == 1 or number in segment.unconfirmed or is_pinned(place):
                    return removed
                segment.floor = max(segment.floor, number)
                self.remove(place)
                removed.append(place)
        self._discard_segments()
        return removed

    def _discard_segments(self) -> None:
        """Discard empty segments that are older than the latest `CURSOR_MAX`."""
        for name in list(self._segments)[:-CURSOR_MAX]:
            if not self._segments[name].sizes and name != self._own:
                del self._segments[name]

    # -- reading -----------------------------------------------------------------------------------

    def present(self) -> dict[Segment, int]:
        """Return a cursor that skips all messages that are visible now."""
        return {
            name: min(segment.unconfirmed, default=segment.high + 1) - 1
            for name, segment in self._segments.items()[-CURSOR_MAX:]
        }

    def read(self, cursor: Cursor, *, limit: int, limit_bytes: int, now: float) -> Slice:
        """Return the messages after `cursor`, within both limits. The first message may exceed them."""
        found = Slice(cursor=dict(cursor))
        size = missed = 0
        latest = self._segments.items()[-CURSOR_MAX:]
        # A merge can add more segments than a cursor holds. Skip the messages that `evict` will remove.
        if len(self._segments) > CURSOR_MAX:
            name, oldest = latest.pop(0)
            found.cursor[name] = max(oldest.high, cursor.get(name, 0))
            missed = found.cursor[name] - cursor.get(name, 0)
        for name, segment in latest:
            number = found.cursor.get(name, 0)
            while number < segment.high:
                number += 1
                if number in segment.unconfirmed:
                    return self._end(found, missed)
                size_here = segment.sizes.get(number)
                if number <= segment.floor and size_here is None:
                    skipped = self._gone(segment, number)
                    missed += skipped
                    number += skipped - 1
                elif size_here is None:
                    if now - segment.holes.setdefault(number, now) < HOLE_TIMEOUT:
                        found.waits = True
                        return self._end(found, missed)
                    missed += 1
                else:
                    if found.places and (
                        len(found.places) >= limit or size + size_here > limit_bytes
                    ):
                        return self._end(found, missed)
                    found.places.append((*name, number))
                    found.missed.append(missed)
                    size += size_here
                    missed = 0
                found.cursor[name] = number
        return self._end(found, missed)

    def _gone(self, segment: _Segment, number: int) -> int:
        """Count the consecutive evicted messages from `number` on."""
        first = next(iter(segment.sizes.irange(number, segment.floor)), segment.floor + 1)
        return int(first) - number

    def _end(self, found: Slice, missed: int) -> Slice:
        """Finish a slice. Unknown segments stay in the cursor, as far as `CURSOR_MAX` allows.

        Such a segment may still arrive from the other side of a split, and must not be read twice.
        """
        found.missed_after = missed
        names = sorted(found.cursor, key=lambda name: (name in self._segments, name))
        found.cursor = {name: found.cursor[name] for name in names[-CURSOR_MAX:]}
        return found
