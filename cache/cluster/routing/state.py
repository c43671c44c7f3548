"""State that map handles share: running loads, statistics and operation ids."""

from __future__ import annotations

from random import Random
from typing import Any, Final, NoReturn

from cache.cluster.replication.owned import Counts
from cache.errors import ClosedError
from cache.flights import SingleFlight


class MapState:
    """The running loads and statistics that all handles of one map share on one member."""

    __slots__ = ("__weakref__", "counts", "flights")

    def __init__(self) -> None:
        self.flights: SingleFlight[Any] = SingleFlight()  # Any: values of the map
        self.counts = Counts()


class _Closed:
    """Replaces the collaborators of a closed handle, and raises `ClosedError` on every use."""

    def __getattr__(self, name: str) -> NoReturn:
        raise ClosedError("this handle of the map was closed; get another from Node.map")

    def __getitem__(self, index: int) -> NoReturn:
        raise ClosedError("this handle of the map was closed; get another from Node.map")


CLOSED: Final = _Closed()


LOWEST_INTERVAL: Final = 64
"""Only one in this many unbatched sets carries `OperationIds.lowest`, because sets leave no results."""


class OperationIds:
    """Issues the operation ids of one process, and tracks the operations in progress.

    All attempts of an operation share its id, so that owners recognise a retry. Requests also carry `lowest`,
    so that owners can discard the results of finished operations. See `cache.cluster.replication.operations`.
    """

    __slots__ = ("_lowest", "_token", "last", "under_way")

    def __init__(self, rng: Random) -> None:
        self.last = rng.getrandbits(62) + 1
        """The most recently issued id."""
        self._lowest = self.last
        self._token = rng.getrandbits(62) + 1
        self.under_way: dict[int, None] = {}
        """The first id of each operation or batch in progress, in order."""

    def begin(self, count: int = 1) -> int:
        """Issue `count` consecutive ids and return the first. They are in progress until `end`."""
        first = self.last + 1
        self.last += count
        self.under_way[first] = None
        return first

    def end(self, first: int) -> None:
        """Mark the ids starting at `first` as finished. They must not be retried afterwards."""
        del self.under_way[first]

    def lowest(self) -> int:
        """Return an id below which no operation will be retried.

        The result may lag in proportion to the operations in progress, because updating it has a cost.
        """
        under_way = self.under_way
        if self.last - self._lowest >= 2 * len(under_way):
            self._lowest = next(iter(under_way), self.last)
        return self._lowest

    def token(self) -> bytes:
        """Return a unique token for a lease or a held lock, which outlasts one operation."""
        self._token += 1
        return self._token.to_bytes(8, "big")
