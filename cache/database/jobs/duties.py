"""The operations of schedules and singletons."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import ClassVar
from zoneinfo import ZoneInfo

from msgspec.structs import replace

from cache.database.jobs import transitions
from cache.database.jobs.cron import Schedule
from cache.database.jobs.errors import FencedError
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import Submit
from cache.database.jobs.rows import Offer, RunRow, RunState, ScheduleRecord, lane_of
from cache.database.jobs.tables import Tables, encode
from cache.errors import ConfigError


def next_tick(record: ScheduleRecord) -> float | None:
    """Return the first tick of a schedule that has not been submitted, unless it has stopped."""
    if record.is_paused or not record.is_declared:
        return None
    tick = next(Schedule(record.when, ZoneInfo(record.zone)).after(record.last), None)
    return None if tick is None else tick.timestamp()


def put_schedule(tables: Tables, record: ScheduleRecord) -> None:
    """Store a schedule, with its next tick."""
    tables.write(
        "INSERT INTO jobs_schedules VALUES (?, ?, ?, ?) ON CONFLICT (name) DO UPDATE SET"
        " due = excluded.due, run = excluded.run, record = excluded.record",
        (record.name, next_tick(record), record.run, encode(record)),
    )


def is_held(run: RunRow, workers: Mapping[str, Offer]) -> bool:
    """Return whether a run waits for other code. It does not hold up its schedule then."""
    lane = lane_of(run.lane)
    is_unknown = run.ended is None and not any(one.terms(lane) for one in workers.values())
    return run.state is RunState.CHANGED or is_unknown


def _find(tables: Tables, name: str) -> ScheduleRecord | None:
    return next(iter(tables.schedules("name = ?", (name,))), None)


def declare_schedules(tables: Tables, records: Iterable[ScheduleRecord]) -> None:
    """Add schedules, or continue them. A new or changed expression begins now, without missed ticks."""
    for record in records:
        known = _find(tables, record.name) or replace(record, last=tables.now)
        is_same = (known.when, known.zone) == (record.when, record.zone)
        last = known.last if is_same else tables.now
        put_schedule(
            tables,
            replace(
                record, last=last, run=known.run, missed=known.missed, is_paused=known.is_paused
            ),
        )


def retire_undeclared(tables: Tables) -> None:
    """Stop the schedules and remove the singletons that no worker declares, if there are workers."""
    if not (offers := tables.workers().values()):
        return
    scheduled = {name for one in offers for name, terms in one.tasks.items() if terms.is_scheduled}
    for record in tables.schedules("1 = 1"):
        if record.arguments is None and record.is_declared and record.name not in scheduled:
            put_schedule(tables, replace(record, is_declared=False))
    for (name,) in tables.read("SELECT name FROM jobs_singletons"):
        if not any(name in one.singletons for one in offers):
            tables.write("DELETE FROM jobs_singletons WHERE name = ?", (name,))


class AddSchedule(Operation[None], frozen=True):
    """Add or replace a schedule that the code does not declare."""

    record: ScheduleRecord

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        _require_added(_find(tables, self.record.name))
        declare_schedules(tables, [self.record])


class PauseSchedule(Operation[bool], frozen=True):
    """Pause a schedule, or continue it without its missed ticks; return False if it is unknown."""

    name: str
    is_paused: bool

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        record = _find(tables, self.name)
        if record is not None and record.is_paused != self.is_paused:
            last = max(record.last, tables.now)
            put_schedule(tables, replace(record, is_paused=self.is_paused, last=last))
        return record is not None


class RemoveSchedule(Operation[bool], frozen=True):
    """Remove a schedule that the code does not declare; return False if it is unknown."""

    name: str

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        _require_added(record := _find(tables, self.name))
        tables.write("DELETE FROM jobs_schedules WHERE name = ?", (self.name,))
        return record is not None


def _require_added(record: ScheduleRecord | None) -> None:
    if record is not None and record.arguments is None and record.is_declared:
        raise ConfigError(
            f"the code declares the schedule {record.name} with @app.cron; pause it, or change the code"
        )


class SubmitTick(Operation[None], frozen=True):
    """Submit the run of a tick and advance its schedule, unless that has changed since it was read."""

    record: ScheduleRecord
    at: float
    missed: int
    submit: Submit

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        if _find(tables, self.record.name) == self.record:
            held = tables.by_id(self.record.run)
            # A held tick that has done nothing makes way, or each further one would stay, too.
            if held and is_held(held, tables.workers()) and not held.details.has_steps:
                transitions.cancel(tables, held)
            self.submit.insert(tables)
            put_schedule(
                tables, replace(self.record, last=self.at, run=self.submit.id, missed=self.missed)
            )


class BeginSingleton(Operation[None], frozen=True):
    """Record a call of a singleton, and the error that ended the one before."""

    needs_flush: ClassVar[bool] = False

    name: str
    worker: str
    error: str | None

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        own = (self.name, self.worker)
        if not tables.read("SELECT 1 FROM jobs_singletons WHERE name = ? AND worker = ?", own):
            raise FencedError("another worker has taken the singleton")
        tables.write(
            "UPDATE jobs_singletons SET member = worker, since = ?, error = ? WHERE name = ?",
            (tables.now, self.error, self.name),
        )


class EndSingleton(Operation[None], frozen=True):
    """Leave a singleton to another worker."""

    name: str
    worker: str

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        tables.write(
            "UPDATE jobs_singletons SET worker = NULL WHERE name = ? AND worker = ?",
            (self.name, self.worker),
        )
