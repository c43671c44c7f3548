"""State that map handles share: running loads and statistics."""

from __future__ import annotations

from typing import Any, Final, NoReturn

from cache.cluster.replication.owned_reads import Counts
from cache.errors import ClosedError
from cache.flights import SingleFlight
from cache.unusable_values import Unusable


class MapState:
    """The running loads and statistics that all handles of one map share on one member."""

    __slots__ = ("__weakref__", "counts", "flights", "unusable")

    def __init__(self, name: str) -> None:
        self.unusable = Unusable(name)
        self.flights: SingleFlight[Any] = SingleFlight()  # Any: values of the map
        self.counts = Counts()


class _Closed:
    """Replaces the collaborators of a closed handle, and raises `ClosedError` on every use."""

    def __getattr__(self, name: str) -> NoReturn:
        raise ClosedError("this handle of the map was closed; get another from Node.map")

    def __getitem__(self, index: int) -> NoReturn:
        raise ClosedError("this handle of the map was closed; get another from Node.map")


CLOSED: Final = _Closed()
