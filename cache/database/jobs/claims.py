"""Chooses the runs that one worker starts next: within all limits.

The highest priority goes first. Among equal ones, the queue with the fewest runs in this worker does, and
then the one that has waited longest for its turn. A task without a queue counts as one of its own.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from cache.database.jobs.placement import PRIORITY_MAX
from cache.database.jobs.rows import Lane, Offer, Terms, lane_of, scope_of
from cache.database.jobs.tables import LAST, Tables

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
    doubted: int = CLAIMS_MAX
    loads: dict[str, int] = {}
    """The runs that execute, by `Lane.group`."""
    served: list[str] = []
    """The groups of the latest starts, the last one last."""

    def of(self, lane: Lane, terms: Terms) -> int:
        """Return the number of a lane's runs that fit, apart from their resources."""
        room = self.children if lane.is_child else self.bodies
        room = min(room, self.suspects) if lane.is_suspect else room
        room = min(room, self.doubted) if lane.is_doubted else room
        return min(room, self.threads) if terms.is_blocking else room

    def take(self, lane: Lane, terms: Terms, count: int = 1) -> None:
        """Occupy the room of `count` runs. A negative number frees it."""
        if lane.is_child:
            self.children -= count
        else:
            self.bodies -= count
        self.suspects -= count * lane.is_suspect
        self.doubted -= count * lane.is_doubted
        self.threads -= count * terms.is_blocking
        for name, amount in needs_of(lane, terms).items():
            self.resources[name] -= count * amount
        if load := self.loads.pop(lane.group, 0) + count:
            self.loads[lane.group] = load

    def copy(self) -> Room:
        """Return an independent copy."""
        return msgspec.structs.replace(self, resources=dict(self.resources), loads=dict(self.loads))


def needs_of(lane: Lane, terms: Terms) -> Mapping[str, int]:
    """Return the resources that a run occupies."""
    on = lane.on or terms.on
    return {} if on is None else on.resources


def _interval(rate: tuple[int, float]) -> float:
    count, period = rate
    return (period + RATE_SLACK) / count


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
    tenants: dict[int, str] = field(default_factory=dict)
    """Those of the runs of a mixed lane, by `seq`."""

    @property
    def tenant(self) -> str | None:
        """That of its first run."""
        return self.tenants.get(self.runs[-1][1], self.lane.tenant)

    @property
    def interval(self) -> float | None:
        """The seconds between two starts, if a rate applies."""
        return (
            None if self.terms.rate is None or self.lane.is_resumed else _interval(self.terms.rate)
        )

    def entry(self) -> _Entry:
        """Return its entry in a heap. A suspect goes first, because it may need an idle worker."""
        priority = self.terms.priority if self.lane.priority is None else self.lane.priority
        first = -PRIORITY_MAX - 1 if self.lane.is_suspect else -priority
        return (first, *self.runs[-1], self.text, self)


_Entry = tuple[int, float, int, str, _Line]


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
        self.has_suspect = False
        """Whether a suspect is due."""
        self._tables, self._worker, self._workers = tables, worker, workers
        self._offer, self._is_greedy = workers[worker], is_greedy
        self._room = room.copy()
        self._turns = {group: turn for turn, group in enumerate(room.served)}
        self._loads: Counter[str] = Counter()
        self._active: Counter[str | None] = Counter()
        """The runs that have a place, by the `scope_of` their queue."""
        self._closed: set[str | None] = set()
        """The scopes whose first run cannot start here. No later one may pass it."""
        self._rates: dict[str | None, float] = {}
        """The instant of the next start, for the scopes with a rate that have been read."""
        self._by_tenant: dict[str, dict[str, float]] = {}
        self._rated: set[str | None] = set()
        self._chosen: list[int] = []

    def make(self) -> list[int]:
        """Return the `seq` of the runs to claim in order, and count them toward their rates."""
        lines = [line for head in self._tables.lanes() if (line := self._line(*head)) is not None]
        self.has_suspect = any(line.takers and line.lane.is_suspect for line in lines)
        if not any(line.takers and self._room.of(line.lane, line.terms) > 0 for line in lines):
            return []
        self._count_active()
        groups: dict[str, list[_Entry]] = {}
        for line in lines:
            heapq.heappush(groups.setdefault(line.lane.group, []), line.entry())
        turns = sorted(self._rank(group, entries[0]) for group, entries in groups.items())
        while turns and len(self._chosen) < CLAIMS_MAX:
            entries = groups[group := heapq.heappop(turns)[-1]]
            if self._advance(line := heapq.heappop(entries)[-1]) and line.runs:
                heapq.heappush(entries, line.entry())
            if entries:
                heapq.heappush(turns, self._rank(group, entries[0]))
        self.has_backlog = not self.has_left_some and any(line.runs for line in lines)
        for scope in sorted(self._rated, key=str):
            self._tables.write(
                "INSERT INTO jobs_rates VALUES (?, ?) ON CONFLICT (task) DO UPDATE SET due = excluded.due",
                (scope, self._rates[scope]),
            )
        return self._chosen

    def _rank(self, group: str, first: _Entry) -> tuple[int, int, int, float, int, str]:
        load, turn = self._room.loads.get(group, 0), self._turns.get(group, -1)
        return first[0], load, turn, first[1], first[2], group

    def _line(self, text: str, due: float) -> _Line | None:
        lane = lane_of(text)
        if (terms := self._offer.terms(lane)) is None or self._worker in lane.unfit:
            return None
        if lane.tenant is not None and terms.rate is not None and not lane.is_resumed:
            # Thousands of tenants may wait for their rates, so these take one query and no further work.
            if (start := self._tenant_rates(lane.task).get(lane.tenant, 0.0)) > self._tables.now:
                if start <= self._tables.now + 2 * _interval(terms.rate):
                    self.due = min(self.due, start)
                    return None
        takers = {name: one for name, one in self._workers.items() if one.takes(lane)}
        if self._worker not in takers:
            takers = {}
        if due > self._tables.now:
            self.due = min(self.due, due) if takers else self.due
            return None
        is_limited = lane.queue in self._offer.concurrency
        return _Line(text, lane, terms, takers, [(due, 0)]) if takers or is_limited else None

    def _tenant_rates(self, task: str) -> dict[str, float]:
        if task not in self._by_tenant:
            statement, start = (
                "SELECT task, due FROM jobs_rates WHERE task > ? AND task < ?",
                f"{task}\n",
            )
            found = self._tables.read(statement, (start, start + LAST))
            self._by_tenant[task] = {scope[len(start) :]: due for scope, due in found}
        return self._by_tenant[task]

    def _count_active(self) -> None:
        for worker, scope, count in self._tables.read(
            "SELECT worker, queue, count(*) FROM jobs_runs WHERE worker IS NOT NULL AND activity > 0"
            " GROUP BY activity, worker, queue"
        ):
            self._loads[worker] += count
            self._active[scope] += count

    def _advance(self, line: _Line) -> bool:
        """Read a lane, or take its first run out of it; return False if it gives this worker no more."""
        lane = line.lane
        has_room = bool(line.takers) and self._room.of(lane, line.terms) > 0
        if lane.is_mixed or self._places(lane, lane.tenant) > 0:
            if not line.is_read and (has_room or lane.queue is not None):
                return self._read(line)  # Even without room, its order in the queue counts.
            if has_room and (self._set_aside(line) or self._admit(line)):
                return True
        if lane.queue is not None:
            self._closed.add(scope_of(lane.queue, lane.tenant))
        return False

    def _places(self, lane: Lane, tenant: str | None) -> float:
        if (scope := scope_of(lane.queue, tenant)) in self._closed:
            return 0
        return self._offer.concurrency.get(lane.queue or "", math.inf) - self._active[scope]

    def _read(self, line: _Line) -> bool:
        """Read as many of a lane's runs as all its workers could take; return whether there are any."""
        lane, now = line.lane, self._tables.now
        room = min(self._room.of(lane, line.terms), self._places(lane, lane.tenant))
        limit = max(1, int(room) * min(len(line.takers), 8)) + 1
        limit = CLAIMS_MAX + 1 if lane.is_mixed else limit
        found = self._tables.read(
            f"SELECT due, seq{', queue' * lane.is_mixed} FROM jobs_runs"
            " WHERE due IS NOT NULL AND lane = ? ORDER BY due, seq LIMIT ?",
            (line.text, limit),
        )
        line.is_read, line.runs = True, [one[:2] for one in reversed(found) if one[0] <= now]
        if lane.is_mixed:
            line.tenants = {seq: scope.partition("\n")[2] for _, seq, scope in found}
        if line.takers and len(line.runs) < len(found):
            self.due = min(self.due, found[len(line.runs)][0])
        if len(line.takers) > 1 and len(line.runs) < limit and not self._is_greedy:
            total = len(line.runs) + sum(self._loads[name] for name in line.takers)
            line.share = (
                total * self._offer.weight / sum(one.weight for one in line.takers.values())
            )
        return bool(line.runs)

    def _set_aside(self, line: _Line) -> bool:
        """Move the first run of a mixed lane to that of its tenant, if it meets a limit."""
        lane, tenant = line.lane, line.tenant
        if not lane.is_mixed or (self._places(lane, tenant) > 0 and self._is_in_rate(line)):
            return False
        own = msgspec.structs.replace(lane, is_mixed=False, tenant=tenant)
        self._tables.write(
            "UPDATE jobs_runs SET lane = ? WHERE seq = ?", (own.encode(), line.runs.pop()[1])
        )
        self.due = self._tables.now  # Further runs may follow those that were read.
        return True

    def _admit(self, line: _Line) -> bool:
        """Choose the first run of a lane, and occupy all that it needs, or return False."""
        lane, terms, room = line.lane, line.terms, self._room
        needs = needs_of(lane, terms)
        if any(amount > room.resources[name] for name, amount in needs.items()):
            room.resources.update(dict.fromkeys(needs, 0))  # Smaller runs must not starve it.
            return False
        if self._loads[self._worker] >= line.share:
            self.has_left_some = True
            return False
        if not self._is_in_rate(line):
            return False
        if (interval := line.interval) is not None:
            due, now = self._rates[scope := scope_of(lane.task, line.tenant)], self._tables.now
            self._rates[scope] = (due if due >= now - RATE_SLACK else now) + interval
            self._rated.add(scope)
        room.take(lane, terms)
        if self._offer.is_supervised:  # There a suspect has its process to itself.
            room.suspects = 0
            if lane.is_suspect:
                room.bodies = room.children = 0
        self._loads[self._worker] += 1
        self._active[scope_of(lane.queue, line.tenant)] += 1
        self._chosen.append(line.runs.pop()[1])
        self._turns[lane.group] = len(room.served) + len(self._chosen)
        return True

    def _is_in_rate(self, line: _Line) -> bool:
        """Space the starts so that no period has too many (the generic cell rate algorithm)."""
        if (interval := line.interval) is None:
            return True
        now, scope = self._tables.now, scope_of(line.lane.task, line.tenant)
        if scope not in self._rates:
            found = self._tables.read("SELECT due FROM jobs_rates WHERE task = ?", (scope,))
            stored = found[0][0] if found else 0.0
            # A later instant than this comes from another rate, or from a clock that was set back.
            self._rates[scope] = stored if stored <= now + 2 * interval else now
        if (due := self._rates[scope]) > now:
            self.due = min(self.due, due)
        return due <= now
