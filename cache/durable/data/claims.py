"""Chooses the runs that one worker starts next: by priority and due time, within all limits."""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from cache.durable.data.rows import Lane, Offer, Terms, lane_of
from cache.durable.data.tables import Tables

CLAIMS_MAX: Final = 200
"""Runs that one transaction claims, which keeps it short."""

RATE_SLACK: Final = 0.02
"""Seconds by which the starts of a task with a `rate` may catch up, because no timer is exact."""


class Room(msgspec.Struct, array_like=True):
    """The runs that a worker can start now."""

    bodies: int
    children: int
    suspects: int
    threads: int
    resources: dict[str, int]

    def of(self, lane: Lane, terms: Terms) -> int:
        """Return the number of a lane's runs that fit, apart from their resources."""
        room = self.children if lane.is_child else self.bodies
        room = min(room, self.suspects) if lane.is_suspect else room
        return min(room, self.threads) if terms.is_blocking else room

    def take(self, lane: Lane, terms: Terms, count: int = 1) -> None:
        """Occupy the room of `count` runs. A negative number frees it."""
        if lane.is_child:
            self.children -= count
        else:
            self.bodies -= count
        self.suspects -= count * lane.is_suspect
        self.threads -= count * terms.is_blocking
        for name, amount in needs_of(lane, terms).items():
            self.resources[name] -= count * amount


def needs_of(lane: Lane, terms: Terms) -> Mapping[str, int]:
    """Return the resources that a run occupies."""
    on = lane.on or terms.on
    return {} if on is None else on.resources


def owner_of(shard: int, workers: Mapping[str, Offer]) -> str | None:
    """Return the worker of a shard, by weighted rendezvous hashing (Thaler and Ravishankar)."""

    def score(name: str) -> float:
        chance = (xxh3_64_intdigest(name.encode(), shard) + 1) / (2**64 + 2)
        return workers[name].weight / -math.log(min(chance, 1 - 1e-16))

    return max(workers, key=score, default=None)


@dataclass(slots=True)
class _Line:
    """A lane with runs that are due. Without `takers`, its first run only holds up its queue."""

    text: str
    lane: Lane
    terms: Terms
    takers: Mapping[str, Offer]
    runs: list[tuple[float, int]]
    """The due time and the `seq` of its next runs, the last one first."""
    is_read: bool = False
    """Until it is, `runs` has only the first due time. Most lanes of a backlog never get their turn."""
    share: float = math.inf
    """The load up to which this worker takes them, so that the others get their part."""


class Choice:
    """One worker's choice within one transaction.

    Args:
        workers: those that claim runs now, with this one.
        is_greedy: whether to take the runs too that less busy workers should, but have not.
    """

    def __init__(
        self,
        tables: Tables,
        worker: str,
        workers: Mapping[str, Offer],
        room: Room,
        *,
        is_greedy: bool,
    ) -> None:
        self.due = math.inf
        """The next instant at which time alone lets this worker start a run."""
        self.has_left_some = False
        """Whether it has left runs to less busy workers."""
        self.has_backlog = False
        """Whether it has left runs only for lack of room."""
        self._tables, self._worker, self._workers = tables, worker, workers
        self._offer, self._is_greedy = workers[worker], is_greedy
        self._room = msgspec.structs.replace(room, resources=dict(room.resources))
        self._loads: Counter[str] = Counter()
        self._places: dict[str | None, float] = dict(self._offer.concurrency.items())
        """The free places of the queues with a limit."""
        self._rates: dict[str, float] = {}
        """The instant of the next start, for the tasks with a rate that have been read."""

    def make(self) -> list[int]:
        """Return the `seq` of the runs to claim in order, and count them toward their rates."""
        lines = [line for head in self._tables.lanes() if (line := self._line(*head)) is not None]
        if not any(line.takers and self._room.of(line.lane, line.terms) > 0 for line in lines):
            return []
        self._count_active()
        heap = [self._entry(line) for line in lines]
        heapq.heapify(heap)
        chosen, rated = list[int](), set[str]()
        while heap and len(chosen) < CLAIMS_MAX:
            line = heapq.heappop(heap)[-1]
            if not line.is_read and self._fits(line):
                if self._read(line):
                    heapq.heappush(heap, self._entry(line))
            elif self._fits(line) and self._admit(line):
                chosen.append(line.runs.pop()[1])
                if line.terms.rate is not None and not line.lane.is_resumed:
                    rated.add(line.lane.task)
                if line.runs:
                    heapq.heappush(heap, self._entry(line))
            elif line.lane.queue is not None:  # No later run of the queue may pass.
                self._places[line.lane.queue] = 0
        self.has_backlog = not self.has_left_some and any(line.runs for line in lines)
        for task in sorted(rated):
            self._tables.write(
                "INSERT INTO jobs_rates VALUES (?, ?) ON CONFLICT (task) DO UPDATE SET due = excluded.due",
                (task, self._rates[task]),
            )
        return chosen

    def _line(self, text: str, due: float) -> _Line | None:
        lane = lane_of(text)
        if (terms := self._offer.terms(lane)) is None or self._worker in lane.unfit:
            return None
        takers = {name: one for name, one in self._workers.items() if one.takes(lane)}
        if lane.shard is not None and (lane.on or terms.on) is None and not lane.unfit:
            owner = self._worker if len(takers) == 1 else owner_of(lane.shard, takers)
            takers = {self._worker: self._offer} if owner == self._worker else {}
        if self._worker not in takers:
            takers = {}
        if due > self._tables.now:
            self.due = min(self.due, due) if takers else self.due
            return None
        return (
            _Line(text, lane, terms, takers, [(due, 0)])
            if takers or lane.queue in self._places
            else None
        )

    def _count_active(self) -> None:
        for worker, queue, count in self._tables.read(
            "SELECT worker, queue, count(*) FROM jobs_runs WHERE worker IS NOT NULL AND activity > 0"
            " GROUP BY activity, worker, queue"
        ):
            self._loads[worker] += count
            if queue in self._places:
                self._places[queue] -= count

    def _read(self, line: _Line) -> bool:
        """Read as many of a lane's runs as all its workers could take; return whether there are any."""
        room = min(
            self._room.of(line.lane, line.terms), self._places.get(line.lane.queue, CLAIMS_MAX)
        )
        limit = max(1, int(room) * min(len(line.takers), 8)) + 1
        found = self._tables.read(
            "SELECT due, seq FROM jobs_runs WHERE due IS NOT NULL AND lane = ? ORDER BY due, seq LIMIT ?",
            (line.text, limit),
        )
        line.is_read, line.runs = (
            True,
            [(due, seq) for due, seq in reversed(found) if due <= self._tables.now],
        )
        if line.takers and len(line.runs) < len(found):
            self.due = min(self.due, found[len(line.runs)][0])
        if len(line.takers) > 1 and len(line.runs) < limit and not self._is_greedy:
            total = len(line.runs) + sum(self._loads[name] for name in line.takers)
            line.share = (
                total * self._offer.weight / sum(one.weight for one in line.takers.values())
            )
        return bool(line.runs)

    def _entry(self, line: _Line) -> tuple[int, float, int, str, _Line]:
        priority = line.terms.priority if line.lane.priority is None else line.lane.priority
        return (-priority, *line.runs[-1], line.text, line)

    def _fits(self, line: _Line) -> bool:
        """Return whether this worker has room for a run of a lane, or the lane may hold up its queue."""
        has_room = bool(line.takers) and self._room.of(line.lane, line.terms) > 0
        is_ordered = line.lane.queue is not None and not line.is_read
        return (has_room or is_ordered) and self._places.get(line.lane.queue, 1) > 0

    def _admit(self, line: _Line) -> bool:
        """Occupy all else that the first run of a lane needs, or return False."""
        lane, terms, room = line.lane, line.terms, self._room
        needs = needs_of(lane, terms)
        if any(amount > room.resources[name] for name, amount in needs.items()):
            room.resources.update(dict.fromkeys(needs, 0))  # Smaller runs must not starve it.
            return False
        if self._loads[self._worker] >= line.share:
            self.has_left_some = True
            return False
        if (
            terms.rate is not None
            and not lane.is_resumed
            and not self._take_rate(lane.task, *terms.rate)
        ):
            return False
        room.take(lane, terms)
        self._loads[self._worker] += 1
        if lane.queue in self._places:
            self._places[lane.queue] -= 1
        return True

    def _take_rate(self, task: str, count: int, period: float) -> bool:
        """Space the starts so that no period has more than `count` (the generic cell rate algorithm)."""
        if task not in self._rates:
            found = self._tables.read("SELECT due FROM jobs_rates WHERE task = ?", (task,))
            self._rates[task] = found[0][0] if found else 0.0
        now, interval = self._tables.now, (period + RATE_SLACK) / count
        # A later instant than this comes from another rate, or from a clock that was set back.
        due = self._rates[task] if self._rates[task] <= now + 2 * interval else now
        if due > now:
            self.due = min(self.due, due)
            return False
        self._rates[task] = (due if due >= now - RATE_SLACK else now) + interval
        return True
