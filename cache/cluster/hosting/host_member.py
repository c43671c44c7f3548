"""`HostMember`: a member that also gives its host's workers the reports of their `WorkerPart`."""

from __future__ import annotations

import time
from collections import deque
from contextlib import suppress
from typing import Any, Final

import msgspec

from cache.cluster.hosting.member_part import MemberPart
from cache.errors import ClosedError, RemoteProtocolError
from cache.runtime.bounded_queue import COUNT_MAX

PREFIX: Final = "worker:"

Stamped = tuple[int, str, bytes]
"""An event: the wall clock in nanoseconds, the name of its class, and its fields."""


class HostMember(MemberPart):
    """Workers ask for the events after a time, which stays meaningful when the member is replaced."""

    _recent: deque[Stamped] | None = None

    async def start(self, node: object) -> None:
        """See `Node.start`."""
        await super().start(node)
        self._recent = deque(maxlen=COUNT_MAX)
        self._scope.spawn(self._keep_events(self._recent), name="events")

    async def _keep_events(self, recent: deque[Stamped]) -> None:
        stamp = 0
        with suppress(ClosedError):
            async for event in self.events(COUNT_MAX):
                stamp = max(stamp + 1, time.time_ns())
                recent.append((stamp, type(event).__name__, msgspec.msgpack.encode(event)))

    def has_clients(self) -> bool:
        """Return whether a client is connected to the Redis port."""
        return self._built is not None and self._built.ports.has_clients()

    def inspect(self, what: str) -> Any:  # Any: MessagePack values
        """See `Node.inspect`."""
        if not what.startswith(PREFIX):
            return super().inspect(what)
        name, _, after = what.removeprefix(PREFIX).partition(":")
        if name in ("members", "stats", "partition_table", "merge_reports"):
            return msgspec.msgpack.encode(getattr(self, name)())
        if name != "events" or not (after.isascii() and after.isdigit() and len(after) < 30):
            raise RemoteProtocolError(f"cannot inspect {what!r}")
        return msgspec.msgpack.encode([one for one in self._recent or () if one[0] > int(after)])
