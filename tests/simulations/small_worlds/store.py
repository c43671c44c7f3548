"""A store whose calls are slow, time out or fail, as a script says."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final, Literal

from cache.flights import Loaded
from cache.keys import Key
from cache.testing import RecordingStore
from tests.simulations.small_worlds.operations import TAG

STORE_TIMEOUT: Final = 0.15
"""Seconds after which the owner gives up on a call. A short pause of the owner stays below it."""

LATENCY: Final = 0.0005
"""Seconds that a troubled store takes before and after the effect of each call."""

Trouble = Literal["slow", "fails", "lost", "silent", "late"]
"""The fate of one write. The last three time out, and land never, at once, or after the timeout."""


class ScriptedStore(RecordingStore):
    """Works at once until `trouble` is called. Loaded rows have the tag that `invalidate` removes."""

    def __init__(self) -> None:
        super().__init__(compares=True)
        self._script: list[Trouble] = []

    def trouble(self, script: tuple[Trouble, ...]) -> None:
        """Slow down every call, and give the next writes the fates in `script`."""
        self._script = list(script)
        self.before = self.after = LATENCY

    async def load_many(self, keys: list[Key]) -> Mapping[Key, Any]:  # Any: values of the map
        """Return rows that may have changed since they were read."""
        rows = await super().load_many(keys)
        await asyncio.sleep(self.after)
        return {key: Loaded(value, tags=(TAG,)) for key, value in rows.items()}

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        """Write the rows as the script says."""
        fate = self._script.pop(0) if self._script else "slow"
        if fate == "slow":
            return await super().store_many(items, versions)
        await self._begin()
        if fate == "fails":
            raise OSError("the script rejects this write")
        if fate != "lost":
            delay = 1.5 * STORE_TIMEOUT if fate == "late" else 0.0
            for key, value in items.items():
                asyncio.get_running_loop().call_later(delay, self._put, key, value, versions[key])
        return await asyncio.Future[None]()

    async def delete_many(self, versions: Mapping[Key, int]) -> None:
        """Delete the rows as the script says."""
        await self.store_many(dict.fromkeys(versions), versions)
