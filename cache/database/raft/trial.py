"""Tries batches on a voter's database, and returns the rows that they would change."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from typing import Any

import apsw

from cache.cluster.raft.files import DISK_ERRORS, OWN_TABLES, File
from cache.database.jobs.operation import Operation, apply_all
from cache.database.jobs.schema import SCHEMA
from cache.database.sqlite import SqliteTransaction
from cache.errors import CodecError, OverloadedError, StorageError, UnavailableError
from cache.runtime.logs import GuardedLogger

# Any: the results of operations of all kinds.

logger = GuardedLogger(__name__)


@dataclass(frozen=True, slots=True)
class CallerBatch:
    """The operations of one caller, and the size above which they may add no work."""

    operations: Sequence[Operation[Any]]
    bytes_max: int | None = None


@cache
def empty_image() -> bytes:
    """Return the bytes of a database without work."""
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute(OWN_TABLES + SCHEMA)
        return connection.serialize("main")


def try_batches(
    connection: apsw.Connection, batches: Sequence[CallerBatch], now: float
) -> tuple[list[list[Any]], bytes]:
    """Return the outcomes of each batch and the patchset of all. The database stays as it was."""
    connection.execute("BEGIN")
    try:
        with closing(apsw.Session(connection, "main")) as session:
            session.attach()
            return [_try(connection, batch, now) for batch in batches], session.patchset()
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")


def read_apart(file: File, batch: CallerBatch, now: float) -> list[Any]:
    """Return the outcomes of queries on a connection of their own. Any thread may call it."""
    try:
        connection = file.reader()
    except apsw.CantOpenError as error:  # The disk may be sound, so the voter goes on.
        raise UnavailableError(f"{file.path}: {error}; is `ulimit -n` too low?") from error
    with closing(connection):
        return _try(connection, batch, now)


def _try(connection: apsw.Connection, batch: CallerBatch, now: float) -> list[Any]:
    operations, refusal = batch.operations, _refusal(connection, batch)
    admitted = [one for one in operations if refusal is None or not one.adds_work]
    try:
        with connection:
            outcomes = iter(apply_all(SqliteTransaction(connection, now), admitted))
    except (*DISK_ERRORS, StorageError):
        raise
    except Exception as error:  # One caller's bad values must not stop the others.
        logger.exception("durable.batch_failed")
        return [CodecError(f"the database cannot apply this call: {error!r}")] * len(operations)
    return [refusal if refusal and one.adds_work else next(outcomes) for one in operations]


def _refusal(connection: apsw.Connection, batch: CallerBatch) -> OverloadedError | None:
    if batch.bytes_max is None or not any(one.adds_work for one in batch.operations):
        return None
    pages = connection.pragma("page_count") - connection.pragma("freelist_count")
    if (size := pages * connection.pragma("page_size") - len(empty_image())) <= batch.bytes_max:
        return None
    return OverloadedError(
        f"the stored work has {size:,} bytes, over raft_bytes_max={batch.bytes_max:,};"
        " let runs end, keep them for less time, or raise the limit"
    )
