"""`Watches`: holds the requests of callers that wait for a signal at some addresses."""

from __future__ import annotations

import asyncio

from cache.cluster.net.messages import Reply
from cache.cluster.net.rpc import Peer
from cache.cluster.replication.call_messages import Marks, WatchMarks
from cache.store.store import Store


class Watches:
    """The waiting requests of one member."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._watches: dict[tuple[int, int], dict[asyncio.Future[Reply], WatchMarks]] = {}
        self._signal_count = 0

    def on_watch(self, message: WatchMarks, peer: Peer) -> Reply | asyncio.Future[Reply]:
        """Respond once one of the marks has changed, or the time is up."""
        if any(self._mark(spot) != mark for spot, mark in message.marks):
            return self._marks_now(message)
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[Reply] = loop.create_future()
        for watched in message.marks:
            self._watches.setdefault(watched, {})[woken] = message
        timer = loop.call_later(message.seconds, self._end_watch, woken, message)
        woken.add_done_callback(lambda _: timer.cancel())
        return woken

    def _end_watch(self, woken: asyncio.Future[Reply], message: WatchMarks) -> None:
        if woken.done():
            return
        for watched in set(message.marks):
            del self._watches[watched][woken]
            if not self._watches[watched]:
                del self._watches[watched]
        woken.set_result(self._marks_now(message))

    def _marks_now(self, message: WatchMarks) -> Marks:
        return Marks([self._mark(spot) for spot, _ in message.marks])

    def _mark(self, spot: int) -> int:
        return self._store.mark(("", b"", spot))

    def wake(self, *, wakes_all: bool = False) -> None:
        """Respond to the requests whose marks an operation has changed, or to all."""
        if not self._watches or (
            self._store.files.signal_count == self._signal_count and not wakes_all
        ):
            return
        self._signal_count = self._store.files.signal_count
        due = [
            watch
            for (spot, mark), watches in self._watches.items()
            if wakes_all or self._mark(spot) != mark
            for watch in watches.items()
        ]
        for woken, message in due:
            self._end_watch(woken, message)
