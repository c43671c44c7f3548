"""`SweepHistory`: removes finished runs when their time has passed, or when they take too much space."""

from __future__ import annotations

from typing import ClassVar, Final

from cache.database.jobs import transitions
from cache.database.jobs.operation import Operation
from cache.database.jobs.rows import Retention
from cache.database.jobs.tables import Tables

REMOVALS_MAX: Final = 500
"""Runs that one transaction removes, which keeps it short."""

RATES_KEPT: Final = 60.0

LEAST: Final = {Retention.FINISHED: 90.0, Retention.KEYED: 86_400.0}
"""Seconds for which a run stays even above the size, because its submit may be repeated."""


class SweepHistory(Operation[float], frozen=True):
    """Remove some runs; return the seconds after which there are more to remove."""

    wakes: ClassVar[bool] = False
    writes: ClassVar[bool] = False
    needs_flush: ClassVar[bool] = False

    keep: dict[Retention, float]
    bytes_max: int

    def apply(self, tables: Tables) -> float:
        """See `Operation.apply`."""
        # A rate's instant in the past means nothing, and each tenant has one.
        stale = "SELECT task FROM jobs_rates WHERE due < ? LIMIT ?"
        for row in tables.read(stale, (tables.now - RATES_KEPT, REMOVALS_MAX * 10)):
            tables.write("DELETE FROM jobs_rates WHERE task = ?", row)
        stored = tables.read("SELECT value FROM jobs_numbers WHERE name = 'history_bytes'")[0][0]
        pause, left = min(self.keep.values()), REMOVALS_MAX
        for kept, keep in sorted(self.keep.items()):
            least = min(keep, LEAST.get(kept, keep))
            limit = left if stored > self.bytes_max else 1
            while runs := tables.runs(
                "kept > 0 AND kept = ? ORDER BY ended LIMIT ?", (int(kept), limit)
            ):
                for run in runs:
                    assert run.ended is not None
                    is_over = stored + tables.history_bytes > self.bytes_max
                    if (wait := run.ended + (least if is_over else keep) - tables.now) > 0:
                        pause, limit = min(pause, wait), 0
                        break
                    transitions.remove(tables, run)
                    left -= 1
                if not left:
                    return 0.0
                limit = limit and left
        return pause
