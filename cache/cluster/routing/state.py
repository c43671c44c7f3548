"""What handles of a map share, and what is left of a handle that was closed."""

from __future__ import annotations

from random import Random
from typing import Any, Final, NoReturn

from cache.cluster.replication.owned import Counts
from cache.errors import ClosedError
from cache.flights import SingleFlight


class MapState:
    """What all handles of one map on one member share."""

    __slots__ = ("__weakref__", "counts", "flights")

    def __init__(self) -> None:
        self.flights: SingleFlight[Any] = SingleFlight()  # Any: values of the map
        self.counts = Counts()


class _Closed:
    """Stands in for what a closed handle had."""

    def __getattr__(self, name: str) -> NoReturn:
        raise ClosedError("this handle of the map was closed; get another from Node.map")

    def __getitem__(self, index: int) -> NoReturn:
        raise ClosedError("this handle of the map was closed; get another from Node.map")


CLOSED: Final = _Closed()


SAYING_INTERVAL: Final = 64
"""Of so many plain writes sent alone, one says which operations are over: they have no results."""


class OperationIds:
    """Numbers the operations of one process, and knows which of them somebody waits for.

    All attempts of an operation have its number, by which owners recognise a repeated one. Requests also say
    below which number all are over (`lowest`), so that owners keep only results that can still be asked for.
    See `cache/cluster/replication/operations.py`.
    """

    __slots__ = ("_lowest", "_token", "last", "under_way")

    def __init__(self, rng: Random) -> None:
        self.last = rng.getrandbits(62) + 1
        """The number given last."""
        self._lowest = self.last
        self._token = rng.getrandbits(62) + 1
        self.under_way: dict[int, None] = {}
        """The first number of what is waited for, in order."""

    def begin(self, count: int = 1) -> int:
        """Return the first of `count` numbers in a row that were never given; wait for them until `end`."""
        first = self.last + 1
        self.last += count
        self.under_way[first] = None
        return first

    def end(self, first: int) -> None:
        """What began with this number is not asked for again."""
        del self.under_way[first]

    def lowest(self) -> int:
        """Return a number below which no operation will be asked for again.

        It may lag behind by as many operations as are under way: to look for it has a cost.
        """
        under_way = self.under_way
        if self.last - self._lowest >= 2 * len(under_way):
            self._lowest = next(iter(under_way), self.last)
        return self._lowest

    def token(self) -> bytes:
        """Return a name for what lasts longer than an operation, never given before: a lease, a held lock."""
        self._token += 1
        return self._token.to_bytes(8, "big")
