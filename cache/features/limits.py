"""The operation of a rate limit."""

from __future__ import annotations

from typing import Any

from cache.errors import ConfigError
from cache.features.entries.operations import Edit
from cache.features.sliding_window import HitVerdict, slide
from cache.features.views import View
from cache.store.operation import Seconds
from cache.store.rows import Rows
from cache.values.codec import decode_value, encode_value
from cache.values.keys import Key


class Hit(Edit[HitVerdict], frozen=True):
    """Counts a hit in a sliding window if the limit allows it.

    Instants count from the entry's first hit, and its time to live shows how long ago the last one was. So a
    copy of the entry needs no clock in common with the original.
    """

    limit: int
    window: Seconds
    cost: int

    def apply(self, rows: Rows, now: float) -> HitVerdict:
        held = rows.get(self.at, now)
        stored: Any = (
            () if held is None else decode_value(held.value)
        )  # Any: the limiter's own hits
        instant = (
            stored[-1][0] + max(0.0, self.window - (held.expiry - now)) if held and stored else 0.0
        )
        verdict, hits = slide(stored, instant, limit=self.limit, window=self.window, cost=self.cost)
        if hits:
            rows.put(
                self.at, encode_value([*hits[:-1], list(hits[-1])]), now + self.window, (), now
            )
        if hits or held:
            rows.use(self.at, now)  # A denied hit, too, shows that the count matters.
        return verdict


async def count_hit(view: View, key: Key, limit: int, window: float, cost: int) -> HitVerdict:
    """Judge a hit of a rate limit, and record it atomically if it is allowed."""
    if not isinstance(cost, int) or cost < 0:
        raise ConfigError(f"cost={cost!r}: must be an integer, 0 or more")
    return await view.handle.edit(Hit(view.at(key), limit, window, cost))
