"""Copies what can be read of a damaged SQLite file into a new one. All functions block."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import apsw
import msgspec

from cache.database.host.file import FILE, create_file
from cache.database.host.mark import Mark
from cache.database.jobs.holding import give_back
from cache.database.jobs.moving import LAYOUTS
from cache.database.jobs.rows import MoveState, ScheduleRecord, StepRecord, Why, lane_of
from cache.database.jobs.tables import Tables, row_of
from cache.database.sqlite import SqliteTransaction, check_format
from cache.runtime.system.files import sync_file, sync_folder

# Any: the values of columns, in this whole module.
# ruff: noqa: S608  # Only the names of our tables and columns are formatted into statements.

NAMES_MAX: Final = 100
"""Lost rows of one table that the report names."""

DAMAGE: Final = (apsw.CorruptError, apsw.NotADBError, apsw.SQLError, apsw.TooBigError, UnicodeError)

_CHECKS: Final[dict[str, Callable[[tuple[Any, ...]], object]]] = {
    "runs": lambda row: lane_of(row_of(row).lane),
    "steps": lambda row: msgspec.msgpack.decode(row[-1], type=StepRecord),
    "schedules": lambda row: msgspec.msgpack.decode(row[-1], type=ScheduleRecord),
    "status": lambda row: MoveState(row[0]),
}
"""Each raises if a row of its table cannot be decoded."""

_RUN_ID: Final = "SELECT id FROM jobs_runs WHERE seq = ?"


def salvage_file(folder: Path) -> list[str]:
    """Replace a damaged file by its readable rows; return what was lost. A whole one is left as it is.

    The damaged file stays in a subfolder.

    Raises:
        ConfigError: a process is using the file.
    """
    path = folder / FILE
    with closing(Mark(folder, is_alone=True)) as mark:
        kept = Path(tempfile.mkdtemp(prefix="before-salvage-", dir=folder))
        copy_files(folder, kept)  # Merely opening the file may discard a part of its log.
        with tempfile.TemporaryDirectory(prefix="salvaging-", dir=folder) as scratch:
            lost = _rebuild(kept, Path(scratch), mark)
            if lost:
                path.unlink(missing_ok=True)  # Without its log it might pass for whole.
                for suffix in ("-wal", "-shm"):
                    Path(f"{path}{suffix}").unlink(missing_ok=True)
                Path(scratch, "new", FILE).replace(path)
                sync_folder(folder)
                mark.put(0)
            else:
                shutil.rmtree(kept)
    return lost


def copy_files(source: Path, target: Path) -> None:
    """Copy a database that nobody has open, with its write-ahead log."""
    for name in (FILE, f"{FILE}-wal"):
        with suppress(FileNotFoundError):
            sync_file(Path(shutil.copy(source / name, target)))
    sync_folder(target)


def _rebuild(kept: Path, scratch: Path, mark: Mark) -> list[str]:
    """Create a file in the subfolder "new" of `scratch`, and return the damage of the file in `kept`."""
    (scratch / "new").mkdir()
    create_file(scratch / "new")
    copy_files(kept, scratch)
    (scratch / FILE).touch()
    path, draft, lost = scratch / FILE, scratch / "new" / FILE, list[str]()
    if not _is_whole(path):
        lost.append(f"damaged pages of {FILE}")
        copy_files(kept, scratch)
        _replace_first_page(path, draft)
    with closing(apsw.Connection(str(path))) as old, closing(apsw.Connection(str(draft))) as new:
        old.execute("PRAGMA writable_schema = ON")  # It then also reads a truncated file.
        with suppress(*DAMAGE):
            if mark.is_ahead_of(old):
                lost.append("the latest changes, because the write-ahead log is damaged or missing")
        with new:
            lost += _copy(old, new)
    return lost


def _is_whole(path: Path) -> bool:
    with suppress(*DAMAGE), closing(apsw.Connection(str(path))) as old:
        if stored := old.execute("SELECT value FROM jobs_numbers WHERE name = 'format'").get:
            check_format(stored, FILE)
            return old.execute("PRAGMA integrity_check(1)").fetchall() == [("ok",)]
    return False


def _replace_first_page(path: Path, empty: Path) -> None:
    """Give a file the header and the schema of an empty one, whose tables begin at the same pages."""
    data = empty.read_bytes()
    page = bytearray(data[: int.from_bytes(data[16:18])])
    page[28:32] = bytes(
        4
    )  # The number of pages, which SQLite then takes from the size of the file.
    with path.open("r+b") as file:
        file.write(page)


def _copy(old: apsw.Connection, new: apsw.Connection) -> list[str]:
    """Fill the new file, and return the descriptions of the rows that it lacks."""
    new.execute("DELETE FROM jobs_status")
    lost = []
    for table in (*LAYOUTS, "status"):
        has_gaps = False
        for row in _rows(old, table):
            has_gaps |= row is None or not _insert(new, table, row)
        names = _missing(old, new, table)
        lost += [f"a row of {table}: {name}" for name in names[:NAMES_MAX]]
        if len(names) > NAMES_MAX:
            lost.append(f"{len(names) - NAMES_MAX:,} more rows of {table}")
        if has_gaps:
            lost.append(f"a part of the table {table}, which cannot be read")
    _mend(Tables(SqliteTransaction(new, time.time())))
    return lost


def _rows(old: apsw.Connection, table: str) -> Iterator[tuple[Any, ...] | None]:
    """Yield the readable rows, and None for damage. A seek from the root passes a damaged page."""
    first, failures = 0, 0
    while first < 2**62:
        try:
            for rowid, *row in old.execute(
                f"SELECT rowid, * FROM jobs_{table} WHERE rowid >= ? ORDER BY rowid", (first,)
            ):
                first, failures = max(first, rowid) + 1, 0
                yield tuple(row)
        except DAMAGE:
            yield None
            # The stride grows only in a long stretch of damage, of which it then wastes a hundredth.
            failures += 1 + failures // 100
            first += 1 + failures // 100
        else:
            return


def _insert(new: apsw.Connection, table: str, row: tuple[Any, ...]) -> bool:
    try:
        _CHECKS.get(table, bool)(row)
        new.execute(f"INSERT INTO jobs_{table} VALUES ({', '.join('?' * len(row))})", row)
    except (ValueError, KeyError, TypeError, msgspec.DecodeError, apsw.ConstraintError):
        return False
    return True


def _missing(old: apsw.Connection, new: apsw.Connection, table: str) -> list[str]:
    """Name the lost rows by the index of their keys, which is in other pages."""
    key = "id" if table == "runs" else LAYOUTS[table].key if table in LAYOUTS else "state"
    names = []
    with suppress(*DAMAGE):
        for values in old.execute(f"SELECT {key} FROM jobs_{table} ORDER BY {key}"):
            marks = ", ".join("?" * len(values))
            if not new.execute(f"SELECT 1 FROM jobs_{table} WHERE ({key}) = ({marks})", values).get:
                is_part = key.startswith("run,")
                run = new.execute(_RUN_ID, values[:1]).get if is_part else None
                names.append(
                    f"{values[1]!r} of run {run or '(lost)'}" if is_part else str(values[0])
                )
    return names


def _mend(tables: Tables) -> None:
    """Restore the rules between the tables, so that no run waits for a row that is lost."""
    if not tables.read("SELECT 1 FROM jobs_status"):
        tables.write("INSERT INTO jobs_status VALUES ('open', '', '', 0, '', 0, 0)")
    for table, column in (
        ("steps", "run"),
        ("mail", "run"),
        ("awaits", "run"),
        ("awaits", "target"),
    ):
        tables.write(f"DELETE FROM jobs_{table} WHERE {column} NOT IN (SELECT seq FROM jobs_runs)")
    tables.write("UPDATE jobs_singletons SET worker = NULL")
    last = 0
    while runs := tables.runs("seq > ? ORDER BY seq LIMIT 500", (last,)):
        for seq in (run.seq for run in runs):
            run = tables.by_seq(seq)  # The end of an earlier one may have changed it.
            assert run is not None
            if run.kept:
                tables.history_bytes += run.details.size
            elif run.worker is not None or run.details.why is Why.RUN:
                give_back(tables, run)
        last = runs[-1].seq
    tables.finish()
