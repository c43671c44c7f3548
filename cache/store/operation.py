"""`Operation`, the unit of work between a feature and a store."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Annotated, Any, ClassVar, Generic, TypeVar, get_type_hints

from msgspec import Meta, Struct

from cache.store.addresses import At
from cache.store.rows import Rows

R = TypeVar("R")

Seconds = Annotated[float, Meta(ge=-1e300)]
"""A duration in an operation. The bound rejects NaN, with which a row would never end."""

Check = Callable[[object], object]
"""Sees the result of a writing `apply` before the commit. If it raises, nothing has changed."""


class Operation(Struct, Generic[R], frozen=True, gc=False, array_like=True, tag=True):
    """A change or a read of the rows of one shard. It is atomic, and does no other I/O."""

    at: At

    writes: ClassVar[bool] = True
    removes: ClassVar[bool] = False
    """Whether an empty shard fulfils its purpose. Such an operation succeeds on a full disk, too."""
    frees: ClassVar[bool] = False
    """Whether it leaves no more rows than it finds. Like a removal, it may spend the store's reserve."""
    may_be_long: ClassVar[bool] = False
    """Whether it has its own `is_long`."""
    is_edit: ClassVar[bool] = False
    """Whether it changes a key without the knowledge of a database behind the map."""
    is_wide: ClassVar[bool] = False
    """Whether it works on a whole part of a map. It must be safe to repeat; see `Backend.run_parts`."""
    sweeps: ClassVar[bool] = False
    """Whether it removes keys that it does not name. The healing of a split must know of that."""
    is_lasting: ClassVar[bool] = False
    """Whether its result stays right until its shard is written, or the time in `lasts` has passed."""

    def others(self) -> Sequence[At]:
        """Return the addresses that it reaches besides `at`. An owner refuses those of another partition."""
        return ()

    def is_long(self) -> bool:
        """Return whether an event loop should leave most of it to a thread: a read, or a large `value`."""
        return False

    def lasts(self, result: R) -> float:
        """Return the seconds for which a result stays right without a write."""
        raise NotImplementedError

    def result_type(self) -> object:
        """Return the type as which the result is decoded."""
        return _returned_by(type(self))

    def apply(self, rows: Rows, now: float) -> R:
        """Run in a transaction. After an exception, nothing has changed."""
        raise NotImplementedError

    def try_alone(self, rows: Rows, now: float) -> R | None:
        """Do the whole work in one statement, which needs no transaction, or do nothing and return None."""
        return None


@functools.cache
def _returned_by(kind: type[Operation[Any]]) -> object:  # Any: of every result
    return get_type_hints(kind.apply)["return"]
