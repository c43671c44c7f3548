"""`NearReader`: reads through a near cache. Reads do all the work, so an idle process sends nothing."""

from __future__ import annotations

from typing import Final

from cache.cluster.calls.backend import ClusterBackend
from cache.cluster.near.copies import Copies
from cache.cluster.near.messages import Verified, Verify
from cache.features.entries.reads import read_entry
from cache.features.lockstep import is_gathering
from cache.store.addresses import At, partition_of
from cache.values.codec import encode_key
from cache.values.entries import UNKNOWN
from cache.values.keys import Key

VERIFY_TIMEOUT: Final = 0.5
"""Seconds for a verification. Without one, a read goes to the owner."""


class NearReader:
    """A `Reader` whose values lag behind their owners by at most `bound` seconds."""

    def __init__(self, backend: ClusterBackend, copies: Copies, bound: float) -> None:
        self._backend = backend
        self.copies = copies
        self._bound = min(bound, copies.bound)

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return a value that this host owns, or a fresh copy, or `UNKNOWN`."""
        backend = self._backend
        value: bytes | None = backend.peek(name, key)
        if value is not UNKNOWN:
            self.copies.note_read(encode_key(key), value)
            return value
        if backend.is_closed or is_gathering(backend):
            return value  # type: ignore[no-any-return]
        return self.copies.get(encode_key(key), backend.monotonic(), self._bound) or value

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        return [self.peek(name, key) for key in keys]

    async def fetch(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return the value of each key. Only the read of a single key fills the near cache."""
        backend, copies = self._backend, self.copies
        places = [backend.locate(name, encode_key(key)) for key in keys]
        if is_gathering(backend):
            return [UNKNOWN] * len(keys)
        await backend.learn_routes()
        for at in places:
            if self._bound and (len(places) == 1 or at[1] in copies):
                await self._verify(at)
        now = backend.monotonic()
        values = [copies.get(at[1], now, self._bound) for at in places]
        absent = [index for index, value in enumerate(values) if value is None]
        if absent and len(keys) == 1:
            return [await self._read(places[0])]
        fetched = await backend.fetch(name, [keys[index] for index in absent]) if absent else []
        for index, value in zip(absent, fetched, strict=True):
            if value is UNKNOWN:
                values[index] = await self._read(places[index])
            else:
                values[index] = value
                copies.count_miss(places[index][1])
                copies.note_read(places[index][1], value)
        return values

    def _partition_of(self, at: At) -> int:
        routes = self._backend.routes
        return partition_of(at[2], len(routes.owners) if routes else 1)

    def _is_own(self, at: At) -> bool:
        backend = self._backend
        members = backend.routes.members if backend.routes else {}
        return any(
            (member, address) == (backend.name, backend.owner_of(at))
            for member, address in members.items()
        )

    async def _verify(self, at: At) -> None:
        """Learn what has changed at the owner of a key, if that is due."""
        backend, copies = self._backend, self.copies
        routes, owner, now = backend.routes, backend.owner_of(at), backend.monotonic()
        if routes is None or owner is None or not copies.is_due(self._partition_of(at), now):
            return
        if copies.asked_until.get(owner, now) > now or self._is_own(at):
            return
        since = copies.progress_of(one for one, of in enumerate(routes.owners) if of == owner)
        copies.asked_until[owner] = now + VERIFY_TIMEOUT
        reply = await (await backend.lines()).call(owner, Verify(at[0], since), VERIFY_TIMEOUT)
        if isinstance(reply, Verified):
            copies.take(since, reply, now)
            if len(reply.partitions) == len(since):  # Otherwise its other keys would ask in vain.
                copies.asked_until.pop(owner, None)

    async def _read(self, at: At) -> bytes | None:
        backend, copies = self._backend, self.copies
        value, seconds = None, 0.0
        copies.count_miss(at[1])
        ticket = copies.begin_read(at[1], self._partition_of(at), backend.monotonic())
        try:
            entry, now = await read_entry(backend, at)
            if entry is not None:
                # The owner must see a read now and then, or the entry would expire as idle.
                value = entry.value
                seconds = min(entry.deadline - now, backend.rules(at[0]).max_idle / 8)
        finally:
            copies.end_read(at[1], ticket, None if self._is_own(at) else value, seconds)
        return value
