"""Marks: small values that stay until they are removed. They find runs by a key or by an instant.

They are rows of `receipts` that never expire. Their ids begin with a tab, as that of no receipt does.
"""

from __future__ import annotations

from typing import Final

from cache.database.jobs.rows import Details, RunRow
from cache.database.jobs.tables import LAST, Tables
from cache.database.jobs.values import digest_of

TASK: Final = "\ttask "
"""Precedes the name of a task. The value is its `Declaration`."""

UNIQUE: Final = "\tunique "
"""Precedes an `Extras.unique`. The value is the id of its latest run."""

HANDLER: Final = "\thandler "
"""Precedes the name of a handler of failures. The value is the instant at which a worker with it has left."""

LIMIT: Final = "\tlimit "
"""Precedes an instant, so that these marks are in the order of time. The value is the id of a run, or the
name of an `INTENT`.
"""

INTENT: Final = "\tintent "
"""Precedes the id of an intent, see `intents.py`."""

NEVER: Final = 1e18


def get(tables: Tables, name: str) -> bytes | None:
    """Return the value of a mark, if it exists."""
    found = tables.read("SELECT value FROM jobs_receipts WHERE id = ?", (name,))
    return found[0][0] if found else None


def put(tables: Tables, name: str, value: bytes) -> None:
    """Add or replace a mark. A transaction of the application may do that."""
    tables.insert(
        "INSERT INTO jobs_receipts VALUES (?, '', ?, ?)"
        " ON CONFLICT (id) DO UPDATE SET value = excluded.value RETURNING id",
        (name, NEVER, value),
    )


def remove(tables: Tables, name: str, value: bytes) -> None:
    """Remove a mark if it has this value."""
    tables.write("DELETE FROM jobs_receipts WHERE id = ? AND value = ?", (name, value))


def first(tables: Tables, kind: str, count: int) -> list[tuple[str, bytes]]:
    """Return the first marks of a kind, each with its name and its value."""
    return tables.read(
        "SELECT id, value FROM jobs_receipts WHERE id > ? AND id < ? ORDER BY id LIMIT ?",
        (kind, kind + LAST, count),
    )


def limit_at(instant: float, run_id: str) -> str:
    """Return the name of a `LIMIT`."""
    return f"{LIMIT}{min(instant, 1e12):024.10f} {digest_of(run_id):x}"


def instant_of(name: str) -> float:
    """Return the instant of a `LIMIT`."""
    return float(name.split()[1])


def _of_run(run_id: str, details: Details) -> list[str]:
    instants = (one for one in (details.start_by, details.end_by) if one is not None)
    names = [limit_at(one, run_id) for one in instants]
    return [*names, UNIQUE + details.extras.unique] if details.extras.unique else names


def put_all(tables: Tables, run_id: str, details: Details) -> None:
    """Add the marks of a run."""
    for name in _of_run(run_id, details):
        put(tables, name, run_id.encode())


def remove_all(tables: Tables, run: RunRow) -> None:
    """Undo `put_all`."""
    for name in _of_run(run.id, run.details):
        remove(tables, name, run.id.encode())
