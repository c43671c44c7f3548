"""`Stopwatch`: times the calls that reach a member as the owner, until their backups have confirmed them.

The member measures only while somebody wants the figures.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from cache.cluster.monitoring.meter import Kind, Meter
from cache.cluster.monitoring.status import STEP, STEPS
from cache.cluster.replication.call_messages import WireKey
from cache.cluster.replication.serving import CallServer
from cache.runtime.clock import Clock
from cache.runtime.scope import Scope
from cache.store.policies import HIDDEN


class Stopwatch:
    """Feeds a meter, and calls `look` once in each step while it does."""

    def __init__(
        self,
        meter: Meter,
        look: Callable[[], object],
        server: CallServer,
        clock: Clock,
        scope: Scope,
    ) -> None:
        self._meter = meter
        self._look = look
        self._server = server
        self._now = clock.monotonic
        self._scope = scope
        self._until = -math.inf

    def start(self, seconds: float = STEP * STEPS) -> None:
        """Measure for at least `seconds` from now."""
        self._until = max(self._until, self._now() + seconds)
        if self._server.record is None:
            self._server.record = self._record
            self._scope.spawn_if_open(self._keep_looking(), name="meter")

    async def _keep_looking(self) -> None:
        while self._now() < self._until:
            self._look()
            await asyncio.sleep(STEP / 2)
        self._server.record = None

    def _record(self, kind: Kind, keys: Sequence[WireKey], seconds: float) -> None:
        if kind[0] and HIDDEN not in kind[0]:
            self._meter.record(kind, keys, seconds)
