"""Cuts a large call into slices, which run one after the other.

The call would otherwise block the event loop for so long that the others declare its member dead. Its values
would also fill the links, so that it times out and delays every other caller.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final, Self

from cache.cluster.routing.outcomes import RETRIED
from cache.errors import CacheError, ClosedError, NoQuorumError, UnavailableError

SLICE_SIZE: Final = 4096
"""Most keys or operations in a slice."""

SLICE_BYTES: Final = 4 * 1024 * 1024
"""Most bytes of values in a slice. A larger value gets a slice of its own."""


class Slices:
    """Iterates over the slices of `count` items, and lets the event loop run between them.

    Args:
        sizes: the bytes of each item's value; empty if the items have no values.
    """

    __slots__ = ("_count", "_sizes", "_start")

    def __init__(self, count: int, sizes: Sequence[int] = ()) -> None:
        self._count = count
        self._sizes = sizes
        self._start = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> slice:
        start = self._start
        if start == self._count:
            raise StopAsyncIteration
        if start:
            await asyncio.sleep(0)  # A lone member replies without suspending.
        stop = min(start + SLICE_SIZE, self._count)
        if sum(sizes := self._sizes[start:stop]) > SLICE_BYTES:
            stop = start + max(1, bisect_right(list(accumulate(sizes)), SLICE_BYTES))
        self._start = stop
        return slice(start, stop)


def error_of_next_slices(errors: Iterable[Exception]) -> CacheError | None:
    """Return the error for the remaining slices, or None to continue. `errors` are the last slice's.

    A call stops after a timeout, because each further slice could wait as long, and could overtake the
    failed one. It also stops after a lost quorum or a close.
    """
    for error in errors:
        if isinstance(error, ClosedError):
            return error
        if isinstance(error, (*RETRIED, NoQuorumError)):
            return UnavailableError(f"not tried after an earlier one: {error}")
    return None
