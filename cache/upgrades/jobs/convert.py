"""Turns the records of release 0.1 into the operations of a move, whose source is the old store."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from msgspec.structs import astuple

from cache.database.base import Database
from cache.database.jobs import moving
from cache.database.jobs.duties import next_tick
from cache.database.jobs.moving import PAGE_BYTES, PAGE_ROWS, Move
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import receipt_of
from cache.database.jobs.rows import (
    CLEANUP_OFFSET,
    Details,
    Lane,
    Retention,
    RunEnding,
    RunState,
    ScheduleRecord,
    StepRecord,
    Why,
    ending_name,
)
from cache.database.jobs.tables import encode
from cache.database.jobs.transitions import ROW_BYTES
from cache.database.moving import MoveSide
from cache.errors import ConfigError
from cache.runtime.logs import GuardedLogger
from cache.runtime.threads import in_thread
from cache.upgrades.jobs.records import OldRun, OnDamage, ShardRecords, raise_damage, shard_of
from cache.values.codec import decode_value

# Any: the values of columns and the results of operations, in this whole module.

logger = GuardedLogger(__name__)

SOURCE: Final = "the store of cachegrid 0.1"

REPLY_GRACE: Final = 86_400.0
"""Seconds for which the result of a step's call stays at least, because its replay may repeat that call."""


async def take_over(
    database: Database,
    shards: Iterable[Mapping[bytes, bytes]],
    token: int,
    name: str | None = None,
    on_damage: OnDamage = raise_damage,
) -> None:
    """Apply the operations of `convert`. Several processes may do so at once, and any may be killed."""
    operations = convert(shards, token, database.clock.wall(), name, on_damage)
    side, count = MoveSide(database), 0
    while (operation := await in_thread(next, operations, None)) is not None:
        if isinstance(operation, moving.ReserveTarget):
            await reserve(database, operation.move)
        else:
            await side.apply(operation)
        if isinstance(operation, moving.PutPage) and operation.table == "runs":
            count += len(operation.rows)
    logger.info("durable.migrated runs=%d: from %s", count, SOURCE)


async def reserve(database: Database, move: Move) -> None:
    """Close a database for a migration, or raise `ConfigError` if it is in use."""
    side = MoveSide(database)
    try:
        await side.apply(
            moving.ReserveTarget(move, SOURCE, (await side.inspect())[1], will_clear=False)
        )
    except ConfigError as error:
        raise ConfigError(
            f"both cachegrid 0.1 and this release have stored work for this app, and {error}"
        ) from None


def move_of(name: str) -> Move:
    """Return the move from the old store `name`."""
    return Move(f"0.1 {name}", 1)


def convert(
    shards: Iterable[Mapping[bytes, bytes]],
    token: int,
    now: float,
    name: str | None = None,
    on_damage: OnDamage = raise_damage,
) -> Iterator[Operation[Any]]:
    """Yield the operations that fill an empty database. They change nothing once the last was applied.

    Args:
        shards: the records of each shard, which no process changes any more.
        token: the highest token of any shard.
        now: the wall time.
        name: distinguishes this old store from any other; the token by default.
        on_damage: see `OnDamage`.
    """
    move, rows = (
        move_of(name or str(token)),
        _Rows(ShardRecords(shards, on_damage), token, now, on_damage),
    )
    yield moving.ReserveTarget(move, SOURCE, [], will_clear=False)
    for table, found in rows.tables().items():
        page, size = list[tuple[Any, ...]](), 0
        for row in found:
            page.append(row)
            size += sum(len(value) for value in row if isinstance(value, bytes | str))
            if len(page) == PAGE_ROWS or size >= PAGE_BYTES:
                yield moving.PutPage(move, table, page)
                page, size = [], 0
        if page:
            yield moving.PutPage(move, table, page)
    yield moving.OpenTarget(move, moving.MovedTotals(token, rows.history_bytes))


class _Rows:
    """The rows of `LAYOUTS` for old records. Only expiries depend on `now`, so all repetitions agree."""

    def __init__(self, old: ShardRecords, token: int, now: float, on_damage: OnDamage) -> None:
        self.history_bytes = 0
        self._old, self._token, self._now = old, token, now
        self._awaits: list[tuple[str, int, str, str]] = []
        self._mail = {
            name: [(one.name, one.arrived, one.value) for _, one in sorted(signals.items())]
            for name, signals in old.signals.items()
            if name in old.runs
        }
        for name in sorted({*old.arguments, *old.steps, *old.signals} - old.runs.keys()):
            on_damage(f"run {name}", "only some of its parts are left")
        for run in list(old.runs.values()):
            self._link(run)
        self._awaited = {target for *_, target in self._awaits}

    def tables(self) -> dict[str, Iterable[tuple[Any, ...]]]:
        old, token = self._old, self._token
        schedules = [
            ScheduleRecord(
                name,
                name,
                one.when,
                one.zone,
                one.last,
                one.run,
                one.missed,
                is_declared=one.is_declared,
            )
            for name, one in old.schedules.items()
        ]
        return {
            "runs": (self._run(*one) for one in self._in_order()),
            "steps": ((*step, name) for name in old.runs for step in self._steps(name)),
            "mail": (
                (number, *one, name)
                for name, mail in self._mail.items()
                for number, one in enumerate(mail, 1)
            ),
            "awaits": self._awaits,
            "receipts": self._receipts(),
            "entities": ((name, token, state) for name, state in old.entities.items()),
            "schedules": ((one.name, next_tick(one), one.run, encode(one)) for one in schedules),
            "singletons": ((name, token, *astuple(one)) for name, one in old.singletons.items()),
        }

    def _link(self, run: OldRun) -> None:
        """Let a run await the runs that do its open steps, or cancel them if it no longer wants them."""
        for place, step in self._old.steps.get(run.id, {}).items():
            if step.has_ended or not step.run:
                continue
            child, name = self._old.runs.get(step.run), ending_name(place, step.digest)
            if child is None or step.is_abandoned:
                step.run = ""
            if child is None:
                continue
            is_cleanup = run.needs_cleanup and max(map(int, place.split("/"))) > CLEANUP_OFFSET
            if step.is_abandoned or (run.state.has_ended and not is_cleanup):
                self._cancel(child)
            elif child.state.has_ended:
                mail = self._mail.setdefault(run.id, [])
                mail.append((name, child.ended or child.submitted, encode(_ending_of(child))))
                run.may_hide_timeout = True
            else:
                self._awaits.append((name, 1, run.id, child.id))

    def _cancel(self, run: OldRun) -> None:
        if not run.state.has_ended:
            run.state, run.ended = RunState.CANCELLED, self._now
            run.needs_cleanup = run.id in self._old.steps

    def _in_order(self) -> list[tuple[float, OldRun]]:
        """Return the runs by their submission, with its instant. A shard's clock may have been set back."""
        latest: dict[int, float] = {}
        found = []
        for run in sorted(self._old.runs.values(), key=lambda run: (run.sequence, run.id)):
            shard = shard_of(run.id)
            latest[shard] = max(latest.get(shard, 0.0), run.submitted)
            found.append((latest[shard], run))
        return sorted(found, key=lambda one: one[0])

    def _run(self, turn: float, run: OldRun) -> tuple[Any, ...]:
        steps, mail = self._steps(run.id), self._mail.get(run.id, [])
        is_cancelled = run.state is RunState.CANCELLED
        details = Details(
            run.digest,
            run.is_keyed,
            run.call_id,
            failures=run.failures,
            failure=None if is_cancelled else run.failure,
            code=run.code,
            difference=run.difference,
            crashes=0 if is_cancelled else run.crashes,
            generation=run.generation,
            member=run.member,
            is_cancelled=is_cancelled,
            has_steps=bool(steps),
            is_awaited=run.id in self._awaited,
        )
        state, due, kept = run.state, None, Retention.ALWAYS
        payload = self._old.arguments.get(run.id, b"")
        if not state.has_ended or (run.needs_cleanup and steps):
            state = RunState.WAITING if state is RunState.RUNNING else state
            due = _wait(run, turn, {name for name, _, _ in mail}, details)
        else:
            kept = Retention.KEYED if run.is_keyed else Retention.FINISHED
            kept, payload = (
                (Retention.FAILED, payload) if state is RunState.FAILED else (kept, run.result)
            )
            details.size = ROW_BYTES + len(run.result) + len(encode(details.failure))
            details.size += sum(len(record) + 50 for _, record in steps)
            self.history_bytes += details.size
        lane = _lane_of(run, is_scheduled=run.task in self._old.schedules)
        return (
            *(run.id, run.task, lane.queue, run.submitted, lane.encode(), due, state.value),
            *(self._token, len(mail), len(mail), int(kept), run.ended, encode(details), payload),
        )

    def _steps(self, name: str) -> list[tuple[str, bytes]]:
        steps = self._old.steps.get(name, {})
        return [(place, encode(StepRecord(*astuple(one)[:-1]))) for place, one in steps.items()]

    def _receipts(self) -> Iterator[tuple[Any, ...]]:
        for (target, operation), reply in self._old.replies.items():
            digest, value = f"{reply.digest:x}", reply.value
            if not reply.digest:
                digest, value = "", b"1" * bool(decode_value(value))
            expires = max(reply.expires, self._now + REPLY_GRACE * reply.is_keyed)
            yield receipt_of(target, operation), digest, expires, value


def _wait(run: OldRun, turn: float, mail: set[str], details: Details) -> float | None:
    """Return the `due` of an unfinished run, and describe its wait in `details`."""
    is_woken = run.may_hide_timeout or not mail.isdisjoint(run.signals)
    if run.state is not RunState.WAITING or not run.due or is_woken or run.why is Why.RUN:
        return turn
    details.why = Why.QUEUE if run.why in (Why.CODE, Why.WORKER) else run.why
    details.until, details.signals = None if math.isinf(run.due) else run.due, run.signals
    return details.until


def _lane_of(run: OldRun, *, is_scheduled: bool) -> Lane:
    """Return the lane that `TaskSpec` gives a new run, as far as a record shows that."""
    queue, (group, colons, _) = run.queue, run.id.partition("::")
    if is_scheduled and colons and group == run.task:
        queue = run.task
    return Lane(run.task, run.version, "", queue, run.priority, run.on, bool(run.call_id))


def _ending_of(run: OldRun) -> RunEnding:
    if run.state is RunState.DONE:
        return RunEnding(run.id, run.task, run.result)
    return RunEnding(run.id, run.task, None, run.failure if run.state is RunState.FAILED else None)
