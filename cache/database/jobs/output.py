"""The values that runs emit. They are rows of `mail` with the numbers -1, -2 and so on."""

from __future__ import annotations

from typing import Final

import msgspec

from cache.database.jobs.holding import HolderOperation
from cache.database.jobs.queries import Query
from cache.database.jobs.rows import Retention, RunEnding
from cache.database.jobs.tables import Tables, unknown_run
from cache.database.jobs.transitions import ending_of
from cache.errors import TooLargeError

VALUES_MAX: Final = 200
"""Values that one query reads."""

VALUE_BYTES: Final = 100
"""The size of a row apart from its value."""


class Emit(HolderOperation[None], frozen=True):
    """Add a value to the output of a run, or of the workflow whose step it does, unless it is there."""

    identity: int
    value: bytes
    bytes_max: int

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run, name = self.run(tables), f"\t{self.identity:x}"
        while (owner := tables.owner(run)) is not None:
            run = owner
        if tables.read("SELECT 1 FROM jobs_mail WHERE run = ? AND name = ?", (run.seq, name)):
            return
        details = run.details
        details.output_count += 1
        details.output_size += VALUE_BYTES + len(self.value)
        if details.output_size > self.bytes_max:
            raise TooLargeError(
                f"the output of run {run.id} would exceed run_bytes_max={self.bytes_max:,}; emit less, or"
                " go on in another run"
            )
        tables.write(
            "INSERT INTO jobs_mail VALUES (?, ?, ?, ?, ?)",
            (run.seq, -details.output_count, name, tables.now, self.value),
        )
        tables.put(run)


class Output(msgspec.Struct, frozen=True, array_like=True):
    """The next values of a run, and its ending if those are the last."""

    seq: int
    values: list[bytes]
    ending: RunEnding | None


class ReadOutput(Query[Output], frozen=True):
    """Read the values that follow the first `after`. With `seq`, a later run of the key is not meant."""

    id: str
    seq: int | None
    after: int

    def apply(self, tables: Tables) -> Output:
        """See `Operation.apply`."""
        run = tables.by_id(self.id) if self.seq is None else tables.by_seq(self.seq)
        if run is None or self.id not in (run.id, run.first_id):
            raise unknown_run(self.id)
        found = []
        if run.details.output_count > self.after:
            found = tables.read(
                "SELECT value FROM jobs_mail WHERE run = ? AND number < ? ORDER BY number DESC LIMIT ?",
                (run.seq, -self.after, VALUES_MAX),
            )
        is_last = run.kept != Retention.ALWAYS and len(found) < VALUES_MAX
        ending = ending_of(tables, run, b"") if is_last else None
        return Output(run.seq, [value for (value,) in found], ending)

    def reveals(self, result: Output) -> bool:
        """See `Operation.reveals`."""
        return bool(result.values or result.ending)
