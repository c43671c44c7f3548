"""`KnownCounts`: the subscribers of the cluster's topics, for a member, which must not block to ask."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from cache.errors import CacheError
from cache.features.backend import Backend
from cache.features.topics.plain import PATTERN, TOPIC, CountListeners, TopicCounts
from cache.store.addresses import TOPICS

PAUSE: Final = 0.2
LOOK_INTERVAL: Final = 5.0
"""The least and the most seconds between two looks. Nothing signals that a subscriber has died."""


class KnownCounts:
    """Has this member's subscriptions at once, and those of others after a moment."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._others = TopicCounts({}, {})

    def get(self) -> TopicCounts:
        """Return the numbers of subscribers."""
        counts = {TOPIC: Counter(self._others.topics), PATTERN: Counter(self._others.patterns)}
        for kind, name in self._backend.subscriptions.values():
            counts[kind][name] += 1
        return TopicCounts(dict(counts[TOPIC]), dict(counts[PATTERN]))

    async def run(self) -> None:
        """Follow the subscriptions of other processes, until cancelled."""
        backend = self._backend
        at = backend.locate(TOPICS, b"")
        while True:
            try:
                marks = backend.marks(at)
                self._others = await backend.run(CountListeners(at, of_others=True))
                await backend.wait(marks, LOOK_INTERVAL)
            except CacheError:
                await asyncio.sleep(1.0)
            await asyncio.sleep(PAUSE)
