"""A store whose rows can change while a response is on its way."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from cache.keys import Key
from cache.testing import RecordingStore


class SlowResponses(RecordingStore):
    """Reads its rows at once, and returns them after `seconds`."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._seconds = seconds

    async def load_many(self, keys: list[Key]) -> Mapping[Key, Any]:  # Any: as the base class
        found = await super().load_many(keys)
        await asyncio.wait([asyncio.Future[None]()], timeout=self._seconds)
        return found
