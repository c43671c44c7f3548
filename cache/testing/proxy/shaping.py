"""Traffic shaping for one direction of one stream.

A `Pipe` is a chain of shapers, one per active toxic. Items (bytes, or the end of the stream) enter at one end
and leave at the other when they are due, always in order. A removed shaper releases its delayed items at
once, like a network that recovers.

Pure: time and randomness are arguments. The sockets are in `relay.py`.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable
from math import inf
from random import Random
from typing import Final

RETRANSMISSION: Final = 0.2
"""Initial TCP retransmission timeout in seconds, which doubles with each loss. This is Linux's value;
RFC 6298 §2.4 specifies one second.
"""

RETRANSMISSIONS_MAX: Final = 6
"""Maximum doublings of the timeout. A stream that loses every segment stalls instead."""

SLICE_INTERVAL: Final = 0.1
"""Maximum seconds that one piece occupies a link of limited bandwidth, so that bytes trickle."""


class StreamEnd(enum.Enum):
    """How a stream ends."""

    EOF = "eof"
    """One side has finished sending. The other may continue."""
    CLOSE = "close"
    """Both directions end, as by `close`."""
    RESET = "reset"
    """Both directions end at once, as by a TCP reset."""


Item = bytes | StreamEnd


class FaultTally:
    """How many packets, or pieces of streams, a fault has touched."""

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0

    def add(self) -> None:
        """Count one affected item."""
        self.count += 1


class Shaper:
    """Applies one toxic to one direction of a stream. The base class passes everything through."""

    def __init__(self, tally: FaultTally) -> None:
        self.tally = tally
        self.size_bytes = 0
        self._waiting: deque[tuple[float, Item]] = deque()

    def begin(self, now: float) -> None:
        """Called when the stream opens or the toxic is added."""

    def feed(self, item: Item, now: float) -> None:
        """Take one item that arrives at `now`."""
        self._put(item, now)

    def deadline(self) -> float | None:
        """Return the time at which the next item is due, or None."""
        if not self._waiting or self._waiting[0][0] == inf:
            return None
        return self._waiting[0][0]

    def due(self, now: float) -> list[tuple[float, Item]]:
        """Remove and return the items that are due by `now`, with their due times."""
        leaving = []
        while self._waiting and self._waiting[0][0] <= now:
            at, item = self._waiting.popleft()
            self.size_bytes -= _size(item)
            leaving.append((at, item))
        return leaving

    def flush(self) -> list[Item]:
        """Remove and return all delayed items."""
        items = [item for _, item in self._waiting]
        self._waiting.clear()
        self.size_bytes = 0
        return items

    def leave(self) -> list[Item]:
        """Return the items to pass on when the toxic is removed."""
        return self.flush()

    def succeed(self, former: Shaper, now: float) -> None:
        """Take over from the same toxic with other attributes."""

    def _put(self, item: Item, at: float) -> None:
        """Queue an item to leave at `at`, but not before earlier items."""
        self._waiting.append((at, item))
        self.size_bytes += _size(item)


def _size(item: Item) -> int:
    return len(item) if isinstance(item, bytes) else 0


class Delayed(Shaper):
    """Delays each item by a separately drawn time."""

    def __init__(self, tally: FaultTally, delay: Callable[[], float]) -> None:
        super().__init__(tally)
        self._delay = delay

    def feed(self, item: Item, now: float) -> None:
        """Queue the item with a random delay."""
        delay = self._delay()
        if delay > 0:
            self.tally.add()
        self._put(item, now + delay)


class Narrow(Shaper):
    """Limits the bandwidth. A rate of 0 blocks all data."""

    def __init__(self, tally: FaultTally, bytes_per_second: float) -> None:
        super().__init__(tally)
        self._rate = bytes_per_second
        self._free_at = 0.0

    def feed(self, item: Item, now: float) -> None:
        """Queue the item in pieces."""
        if isinstance(item, StreamEnd):
            self._put(item, now)
            return
        self.tally.add()
        if self._rate <= 0:
            self._put(item, inf)
            return
        step = max(1, int(self._rate * SLICE_INTERVAL))
        for start in range(0, len(item), step):
            piece = item[start : start + step]
            self._free_at = max(self._free_at, now) + len(piece) / self._rate
            self._put(piece, self._free_at)


class SlowClose(Shaper):
    """Delays the end of the stream."""

    def __init__(self, tally: FaultTally, delay: float) -> None:
        super().__init__(tally)
        self._delay = delay

    def feed(self, item: Item, now: float) -> None:
        """Hold back the end only."""
        if isinstance(item, StreamEnd):
            self.tally.add()
            self._put(item, now + self._delay)
        else:
            self._put(item, now)


class Swallowing(Shaper):
    """Discards all data. Closes the stream after a timeout, or when the toxic is removed."""

    def __init__(self, tally: FaultTally, timeout: float) -> None:
        super().__init__(tally)
        self._timeout = timeout

    def begin(self, now: float) -> None:
        """Schedule the close."""
        if self._timeout > 0:
            self._put(StreamEnd.CLOSE, now + self._timeout)

    def feed(self, item: Item, now: float) -> None:
        """Discard the item."""
        self.tally.add()

    def flush(self) -> list[Item]:
        """Cancel the scheduled close and return nothing."""
        super().flush()
        return []

    def leave(self) -> list[Item]:
        """Close the stream, because it has lost data."""
        super().flush()
        return [StreamEnd.CLOSE]


class Resetting(Shaper):
    """Discards all data, and resets the stream a timeout after its first bytes."""

    def __init__(self, tally: FaultTally, timeout: float) -> None:
        super().__init__(tally)
        self._timeout = timeout
        self._hit = False

    def feed(self, item: Item, now: float) -> None:
        """Discard the item, and schedule the reset once."""
        self.tally.add()
        if not self._hit:
            self._hit = True
            self._put(StreamEnd.RESET, now + self._timeout)

    def flush(self) -> list[Item]:
        """Return nothing, because the successor will reset the stream."""
        super().flush()
        return []

    def leave(self) -> list[Item]:
        """Reset the stream now if it has lost data."""
        super().flush()
        return [StreamEnd.RESET] if self._hit else []

    def succeed(self, former: Shaper, now: float) -> None:
        """Schedule the reset if the former shaper has discarded data."""
        if isinstance(former, Resetting) and former._hit:
            self._hit = True
            self._put(StreamEnd.RESET, now + self._timeout)


class Sliced(Shaper):
    """Bytes leave in small pieces with pauses between them."""

    def __init__(
        self, tally: FaultTally, *, average: int, variation: int, delay: float, rng: Random
    ) -> None:
        super().__init__(tally)
        self._average = average
        self._variation = variation
        self._delay = delay
        self._rng = rng
        self._free_at = 0.0

    def feed(self, item: Item, now: float) -> None:
        """Split the item into pieces of `average` ± `variation` bytes."""
        at = max(self._free_at, now)
        if isinstance(item, StreamEnd):
            self._put(item, at)
            return
        start = 0
        while start < len(item):
            size = self._average + self._rng.randint(-self._variation, self._variation)
            piece = item[start : start + max(1, size)]
            start += len(piece)
            self.tally.add()
            self._put(piece, at)
            at += self._delay
        self._free_at = at


class Limited(Shaper):
    """Closes the stream after `limit_bytes` bytes."""

    def __init__(self, tally: FaultTally, limit_bytes: int) -> None:
        super().__init__(tally)
        self._limit_bytes = limit_bytes
        self.passed_bytes = 0
        self._ended = False

    def succeed(self, former: Shaper, now: float) -> None:
        """Continue the former shaper's byte count."""
        if isinstance(former, Limited):
            self.passed_bytes = former.passed_bytes

    def feed(self, item: Item, now: float) -> None:
        """Let the bytes below the limit pass."""
        if self._ended:
            return
        if isinstance(item, StreamEnd):
            self._put(item, now)
            return
        allowed = item[: max(0, self._limit_bytes - self.passed_bytes)]
        self.passed_bytes += len(allowed)
        if allowed:
            self._put(allowed, now)
        if self.passed_bytes >= self._limit_bytes:
            self._ended = True
            self.tally.add()
            self._put(StreamEnd.CLOSE, now)


def retransmitted(probability: float, rng: Random) -> float:
    """Draw the extra delay of a segment whose transmissions are each lost with `probability`."""
    if probability >= 1:
        return inf
    delay = 0.0
    for attempt in range(RETRANSMISSIONS_MAX):
        if rng.random() >= probability:
            break
        delay += RETRANSMISSION * 2**attempt
    return delay


class Pipe:
    """One direction of one stream: shapers in a row, by the names of their toxics."""

    def __init__(self) -> None:
        self._stages: dict[str, Shaper] = {}
        self._out: deque[Item] = deque()
        self._out_bytes = 0

    @property
    def size_bytes(self) -> int:
        """Buffered bytes, by which the caller decides when to pause reading."""
        return self._out_bytes + sum(stage.size_bytes for stage in self._stages.values())

    def feed(self, item: Item, now: float) -> None:
        """Put an item into the pipe."""
        self._into(0, item, now)
        self._advance(now)

    def take(self, now: float) -> list[Item]:
        """Remove and return the items that have passed all shapers by `now`."""
        self._advance(now)
        arrived = list(self._out)
        self._out.clear()
        self._out_bytes = 0
        return arrived

    def deadline(self) -> float | None:
        """Return the time at which the next item is due in any shaper, or None."""
        deadlines = [stage.deadline() for stage in self._stages.values()]
        return min((at for at in deadlines if at is not None), default=None)

    def add(self, name: str, shaper: Shaper, now: float) -> None:
        """Append a shaper to the chain, or replace the one of the same name."""
        former = self._stages.get(name)
        self._stages[name] = shaper
        shaper.begin(now)
        if former is not None:
            shaper.succeed(former, now)
            self._move_on(former.flush(), self._position(name) + 1, now)

    def remove(self, name: str, now: float) -> None:
        """Remove a shaper and pass on its delayed items."""
        position = self._position(name)
        former = self._stages.pop(name)
        self._move_on(former.leave(), position, now)

    def __contains__(self, name: object) -> bool:
        return name in self._stages

    def _position(self, name: str) -> int:
        return list(self._stages).index(name)

    def _move_on(self, items: list[Item], position: int, now: float) -> None:
        for item in items:
            self._into(position, item, now)
        self._advance(now)

    def _advance(self, now: float) -> None:
        for position, stage in enumerate(self._stages.values()):
            for at, item in stage.due(now):
                self._into(position + 1, item, at)

    def _into(self, position: int, item: Item, at: float) -> None:
        stages = list(self._stages.values())
        if position < len(stages):
            stages[position].feed(item, at)
        else:
            self._out.append(item)
            self._out_bytes += _size(item)
