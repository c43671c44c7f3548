"""`Listing`: the addresses that a member's settings name. `SourceLog` keeps its source's answers. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from msgspec import Struct

from cache.cluster.ids import Address

CONFIRMED: Final = 20.0
"""How long a member serves after a round. It stops before its partitions can begin empty elsewhere."""


class Listing(Struct, frozen=True, array_like=True):
    """The addresses that one member knows from outside the cluster."""

    peers: tuple[Address, ...] = ()
    own: tuple[Address, ...] = ()
    """The listed addresses that are this member's."""
    has_source: bool = False
    answer: tuple[Address, ...] = ()
    """The source's last answer, or nothing once that is no longer fresh."""
    dropped: tuple[Address, ...] = ()
    """The addresses that it has dropped so recently that another side may still count their votes."""
    is_steady: bool = False
    """Whether it has answered for long enough to make `dropped` complete."""
    error: str = ""
    """Why its last query failed."""
    awaits_contact: bool = False
    """Whether a running cluster, which these addresses would not show, may yet contact the member."""

    @property
    def is_complete(self) -> bool:
        """Whether `peers` names this member, too, and so is meant to name all."""
        return any(address in self.peers for address in self.own)


class SourceLog:
    """The recent answers of a discovery source.

    Args:
        fresh: the seconds for which an answer counts.
        grace: the seconds for which a side may still serve after its answer has ceased to.
    """

    def __init__(self, fresh: float, grace: float) -> None:
        self._fresh = fresh
        self._memory = fresh + grace
        self._answer: tuple[Address, ...] = ()
        self._dropped_at: dict[Address, float] = {}
        self._asked_at = self._steady_since = -math.inf
        self._error = "it has not answered yet"

    def note_answer(self, answer: Collection[Address], asked_at: float, now: float) -> None:
        """Note the answer to a query that began at `asked_at`."""
        if now - self._asked_at > self._fresh:
            self._steady_since = now
        dropped = dict.fromkeys(self._answer, now) | self._dropped_at
        self._dropped_at = {
            address: at
            for address, at in dropped.items()
            if address not in answer and asked_at - at <= self._memory
        }
        self._answer, self._asked_at, self._error = tuple(answer), asked_at, ""

    def note_failure(self, error: str) -> None:
        """Note why a query has failed. The last answer stays until it is old."""
        self._error = error

    def listing(self, now: float) -> Listing:
        """Return the source's part of a listing."""
        if now - self._asked_at > self._fresh:
            return Listing(has_source=True, error=self._error or "its last answer is too old")
        return Listing(
            has_source=True,
            answer=self._answer,
            dropped=tuple(self._dropped_at),
            is_steady=self._asked_at - self._steady_since > self._memory,
            error=self._error,
        )
