"""`Tables`: reads and writes the rows of one transaction as structs."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, Protocol

import msgspec

from cache.database.jobs.rows import (
    Details,
    Mail,
    MoveState,
    MoveStatus,
    Offer,
    RunRow,
    RunState,
    ScheduleRecord,
    StepRecord,
)
from cache.errors import UnknownRunError

# Any: the values of columns, in this whole module.

COLUMNS: Final = (
    "seq, id, task, queue, submitted, lane, due, state, worker, token, activity, mail, seen, kept,"
    " ended, details"
)
_CHANGING: Final = (
    "lane = ?, due = ?, state = ?, worker = ?, token = ?, activity = ?, mail = ?, seen = ?, kept = ?,"
    " ended = ?, details = ?"
)
_BY_SEQ: Final = f"SELECT {COLUMNS} FROM jobs_runs WHERE seq = ?"
_BY_ID: Final = f"SELECT {COLUMNS} FROM jobs_runs WHERE id = ?"
_PUT: Final = f"UPDATE jobs_runs SET {_CHANGING} WHERE seq = ?"
_PUT_WITH_PAYLOAD: Final = f"UPDATE jobs_runs SET {_CHANGING}, payload = ? WHERE seq = ?"

LAST: Final = "\U0010ffff"
"""Follows a prefix in the upper bound of the texts that begin with it."""

encode: Final = msgspec.msgpack.Encoder().encode
_STATES: Final = {state.value: state for state in RunState}
_DETAILS: Final = msgspec.msgpack.Decoder(Details)
_STEPS: Final = msgspec.msgpack.Decoder(StepRecord)
_SCHEDULES: Final = msgspec.msgpack.Decoder(ScheduleRecord)


class Transaction(Protocol):
    """A transaction of a database. Statements have `?` for None, int, float, str and bytes.

    Transactions that write are serializable, except that a `Submit` may come between their statements.
    """

    @property
    def now(self) -> float:
        """The wall time of the database."""
        ...

    def read(self, statement: str, values: Sequence[Any] = (), /) -> list[tuple[Any, ...]]:
        """Return the rows of a statement that changes nothing."""
        ...

    def write(self, statement: str, values: Sequence[Any] = (), /) -> None:
        """Run a statement that changes rows. It may wait for the next one that returns rows."""
        ...

    def insert(self, statement: str, values: Sequence[Any], /) -> list[tuple[Any, ...]]:
        """Run a statement that changes rows, and return those of its `RETURNING`."""
        ...


class Tables:
    """The statements that several operations share."""

    __slots__ = ("history_bytes", "insert", "known_status", "now", "read", "write")

    def __init__(self, transaction: Transaction) -> None:
        self.now = transaction.now
        self.read, self.write, self.insert = transaction.read, transaction.write, transaction.insert
        self.history_bytes = 0
        """The change of that number which `finish` has yet to store."""
        self.known_status: MoveStatus | None = None

    def finish(self) -> None:
        """Store the sums of this transaction."""
        if change := self.history_bytes:
            self.history_bytes = 0
            self.write(
                "UPDATE jobs_numbers SET value = value + ? WHERE name = 'history_bytes'", (change,)
            )

    def next_token(self, last: int) -> int:
        """Return a higher token. The clock lets it rise after its row was removed, too."""
        return max(last + 1, (int(self.now * 1000) << 16) + self.status().token_offset)

    def status(self) -> MoveStatus:
        """Return the part that this database has in a move."""
        if self.known_status is None:
            ((state, *rest),) = self.read("SELECT * FROM jobs_status")
            self.known_status = MoveStatus(MoveState(state), *rest)
        return self.known_status

    def require_open(self) -> None:
        """Raise `MovedError` unless this database serves."""
        if (status := self.status()).state is not MoveState.OPEN:
            raise status.error()

    # -- runs ------------------------------------------------------------------------------------

    def runs(self, condition: str, values: Sequence[Any] = ()) -> list[RunRow]:
        """Return the runs that the rest of a statement selects."""
        found = self.read(f"SELECT {COLUMNS} FROM jobs_runs WHERE {condition}", values)
        return [row_of(one) for one in found]

    def by_seq(self, seq: int) -> RunRow | None:
        """Return a run, if it exists."""
        found = self.read(_BY_SEQ, (seq,))
        return row_of(found[0]) if found else None

    def by_id(self, run_id: str) -> RunRow | None:
        """Return a run, if it exists."""
        found = self.read(_BY_ID, (run_id,))
        return row_of(found[0]) if found else None

    def known(self, run_id: str) -> RunRow:
        """Return a run, or raise `UnknownRunError`."""
        if (run := self.by_id(run_id)) is None:
            raise unknown_run(run_id)
        return run

    def add(
        self,
        run_id: str,
        task: str,
        queue: str | None,
        lane: str,
        due: float,
        details: Details,
        arguments: bytes,
    ) -> int | None:
        """Add a run and return its `seq`; None if its id is taken, or the database is not open."""
        found = self.insert(
            "INSERT INTO jobs_runs (id, task, queue, submitted, lane, due, state, details, payload)"
            " SELECT ?, ?, ?, ?, ?, ?, 'waiting', ?, ?"
            " WHERE EXISTS (SELECT 1 FROM jobs_status WHERE state = 'open' /* FOR KEY SHARE */)"
            " ON CONFLICT (id) DO NOTHING RETURNING seq",
            (run_id, task, queue, self.now, lane, due, encode(details), arguments),
        )
        return found[0][0] if found else None

    def owner(self, run: RunRow) -> RunRow | None:
        """Return the workflow whose step a run does, while it awaits that."""
        if not run.details.call_id:
            return None
        found = self.read("SELECT run FROM jobs_awaits WHERE target = ? AND owns = 1", (run.seq,))
        return self.by_seq(found[0][0]) if found else None

    def payload(self, seq: int) -> bytes:
        """Return the payload of a run, see `RunRow.split`."""
        payload: bytes = self.read("SELECT payload FROM jobs_runs WHERE seq = ?", (seq,))[0][0]
        return payload

    def put(self, run: RunRow, payload: bytes | None = None) -> None:
        """Store the changes of a run, and a new payload if there is one."""
        if run.worker is None:
            run.seen = run.mail
        values = (
            run.lane,
            run.due,
            run.state.value,
            run.worker,
            run.token,
            int(run.activity),
            run.mail,
            run.seen,
            int(run.kept),
            run.ended,
            encode(run.details),
        )
        if payload is None:
            self.write(_PUT, (*values, run.seq))
        else:
            self.write(_PUT_WITH_PAYLOAD, (*values, payload, run.seq))

    def steps(self, seq: int) -> dict[str, StepRecord]:
        """Return the steps of a run by place."""
        found = self.read("SELECT place, record FROM jobs_steps WHERE run = ?", (seq,))
        return {place: _STEPS.decode(record) for place, record in found}

    def step(self, seq: int, place: str) -> StepRecord | None:
        """Return one step, if it is recorded."""
        found = self.read("SELECT record FROM jobs_steps WHERE run = ? AND place = ?", (seq, place))
        return _STEPS.decode(found[0][0]) if found else None

    def put_step(self, seq: int, place: str, record: StepRecord | None) -> None:
        """Store a step, or remove it."""
        if record is None:
            self.write("DELETE FROM jobs_steps WHERE run = ? AND place = ?", (seq, place))
        else:
            self.write(
                "INSERT INTO jobs_steps VALUES (?, ?, ?)"
                " ON CONFLICT (run, place) DO UPDATE SET record = excluded.record",
                (seq, place, encode(record)),
            )

    def mail(self, seq: int, after: int = 0) -> list[Mail]:
        """Return the mail of a run in order, from the number that follows `after`."""
        found = self.read(
            "SELECT number, name, arrived, value FROM jobs_mail WHERE run = ? AND number > ?"
            " ORDER BY number",
            (seq, after),
        )
        return [Mail(*one) for one in found]

    # -- others ----------------------------------------------------------------------------------

    def workers(self) -> dict[str, Offer]:
        """Return the workers by name. One that has died stays until another one notices that."""
        found = self.read("SELECT name, offer FROM jobs_workers ORDER BY name")
        return {name: _offer_of(offer) for name, offer in found}

    def lanes(self) -> list[tuple[Any, ...]]:
        """Return each lane with waiting runs, and its first due time. That takes two seeks for each."""
        return self.read(
            "WITH RECURSIVE lanes (name) AS ("
            " SELECT min(lane) FROM jobs_runs WHERE due IS NOT NULL UNION ALL"
            " SELECT (SELECT min(lane) FROM jobs_runs WHERE due IS NOT NULL AND lane > name)"
            " FROM lanes WHERE name IS NOT NULL)"
            " SELECT name, (SELECT min(due) FROM jobs_runs WHERE due IS NOT NULL AND lane = name)"
            " FROM lanes WHERE name IS NOT NULL"
        )

    def schedules(self, condition: str, values: Sequence[Any] = ()) -> list[ScheduleRecord]:
        """Return the schedules that the rest of a statement selects."""
        found = self.read(f"SELECT record FROM jobs_schedules WHERE {condition}", values)
        return [_SCHEDULES.decode(record) for (record,) in found]


@lru_cache(maxsize=256)
def _offer_of(encoded: bytes) -> Offer:
    return msgspec.msgpack.decode(encoded, type=Offer)


def row_of(values: Sequence[Any]) -> RunRow:
    """Return the run that begins a row of `COLUMNS`."""
    run = RunRow(*values[:16])
    run.state, run.details = _STATES[values[7]], _DETAILS.decode(values[15])
    return run


def unknown_run(run_id: str) -> UnknownRunError:
    """Return the error for an id without a run."""
    return UnknownRunError(
        f"no run has the id {run_id!r}; it was never submitted, or it has ended and was removed"
    )
