"""`Operation`, the unit of work between a feature and a store."""

from __future__ import annotations

from typing import ClassVar, Generic, TypeVar

from msgspec import Struct

from cache.store.addresses import At
from cache.store.rows import Rows

R = TypeVar("R")


class Operation(Struct, Generic[R], frozen=True, gc=False):
    """A change or a read of the rows of one shard. It is atomic, and does no other I/O."""

    at: At

    writes: ClassVar[bool] = True
    removes: ClassVar[bool] = False
    """Whether an empty shard fulfils its purpose. Such an operation succeeds on a full disk, too."""
    is_edit: ClassVar[bool] = False
    """Whether it changes a key without the knowledge of a database behind the map."""

    def apply(self, rows: Rows, now: float) -> R:
        """Run in a transaction. After an exception, nothing has changed."""
        raise NotImplementedError

    def try_alone(self, rows: Rows, now: float) -> R | None:
        """Do the whole work in one statement, which needs no transaction, or do nothing and return None."""
        return None
