"""`Chronicle`: an observer's memory of what members forget when they all restart. Pure."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Final

from cache.cluster.monitoring.report_types import EventReport
from cache.cluster.monitoring.views import Picture
from cache.cluster.monitoring.words import many

EVENTS_MAX: Final = 50
"""Events of earlier witnesses that are kept, and losses."""


class Chronicle:
    """Compares each picture with the one before. Its own events have negative ids."""

    def __init__(self) -> None:
        self._numbers = count(-1, -1)
        self._births: set[int] = set()
        self._entry_count = 0
        self._witness: str | None = None
        self._current: list[EventReport] = []
        self._earlier: list[EventReport] = []
        self._losses: list[tuple[set[int], EventReport]] = []
        """Each loss, newest first, with the births of the partitions that it ended."""

    def follow(self, picture: Picture) -> Picture:
        """Take note of a picture, and return it with the losses so far."""
        births = set(picture.view["births"])
        if births and picture.events:
            is_anew = births.isdisjoint(self._births)
            if is_anew or picture.witness != self._witness:
                self._hand_over(picture.events[-1]["at"])
            # A member that began alone may have stood for the cluster until it met the others.
            self._losses = [one for one in self._losses if births.isdisjoint(one[0])]
            if is_anew and self._entry_count:
                self._losses = [(self._births, self._loss(picture)), *self._losses][:EVENTS_MAX]
            maps = (one for sample in picture.samples.values() for one in sample["maps"].values())
            self._entry_count = sum(one["entries"] for one in maps)
            self._births, self._witness, self._current = births, picture.witness, picture.events
        return replace(picture, losses=[event for _, event in self._losses])

    def events(self, picture: Picture) -> list[EventReport]:
        """Return the events of a picture and those from before its witness, newest first."""
        events = [*(picture.events or self._current), *self._earlier]
        for loss in picture.losses:
            events.insert(sum(one["at"] > loss["at"] for one in events), loss)
        return events

    def _hand_over(self, since: float) -> None:
        """Keep the events that a new witness lacks, because its own begin at `since`."""
        kept = [one for one in (*self._current, *self._earlier) if one["at"] < since]
        self._earlier = [{**one, "id": next(self._numbers)} for one in kept[:EVENTS_MAX]]

    def _loss(self, picture: Picture) -> EventReport:
        because = "Every member that held them has stopped, and the cluster began empty."
        if "store" in picture.view:
            because = (
                "The store was removed or had outlived its dump_lifetime, and a new one began."
            )
        return {
            "id": next(self._numbers),
            "at": picture.view["now"],
            "ended_at": picture.view["now"],
            "kind": "emptied",
            "level": "act",
            "title": "All entries were lost",
            "because": because,
            "then": [f"The cache had {many(self._entry_count, 'entry', 'entries')} before"],
            "members": [],
            "partitions": [],
            "owned": 0,
            "copies": 0,
        }
