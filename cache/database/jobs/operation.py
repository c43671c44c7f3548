"""The waist of durable work: an operation reads and changes the tables within one transaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, Generic, TypeVar

import msgspec

from cache.database.jobs.tables import Tables, Transaction
from cache.errors import CacheError, StorageError

# Any: the results of operations of all kinds.

R = TypeVar("R")


class Operation(msgspec.Struct, Generic[R], frozen=True, array_like=True, tag=True):
    """A request to the database. Applying it again after an unknown outcome does no harm.

    msgspec can encode each subclass, and the type that its `apply` returns.
    """

    writes: ClassVar[bool] = True
    """Whether it usually changes a row, so that its transaction had better begin with the write lock."""
    needs_flush: ClassVar[bool] = True
    """Whether its changes must be on the disk before its caller continues."""
    wakes: ClassVar[bool] = True
    """Whether its changes can end a wait of a worker or a caller, so that the listeners must be told."""
    is_long: ClassVar[bool] = False
    """Whether it may read very many rows. It changes none then, and must not hold up an event loop."""
    adds_work: ClassVar[bool] = False
    """Whether a database that is nearly full may reject it. Other operations let stored work end."""
    is_gated: ClassVar[bool] = True
    """Whether `apply_all` rejects it while the work is being moved, and afterwards."""

    def apply(self, tables: Tables) -> R:
        """Return the result. A `CacheError` is raised before the first change."""
        raise NotImplementedError

    def reveals(self, result: R) -> bool:
        """Return whether a result shows an outcome, which a loss of power must not take back."""
        return False


def apply_all(transaction: Transaction, operations: Sequence[Operation[Any]]) -> list[Any]:
    """Apply operations in order; return the result or the `CacheError` of each.

    Any other exception, and a `StorageError`, comes from the transaction, which must be rolled back then.
    """
    tables, outcomes = Tables(transaction), list[Any]()
    for operation in operations:
        try:
            if operation.is_gated:
                tables.require_open()
            outcomes.append(operation.apply(tables))
        except StorageError:
            raise
        except CacheError as error:
            outcomes.append(error.with_traceback(None))
    tables.finish()
    return outcomes
