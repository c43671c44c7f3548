"""`NearReader`: a client's reads through a near cache. Reads renew the sessions, so nothing else runs."""

from __future__ import annotations

from typing import Final

from cache.cluster.client.backend import ClusterBackend
from cache.cluster.client.near_copies import RATE, NearCopies, NearSession
from cache.cluster.ids import Address
from cache.cluster.replication.call_messages import Lent
from cache.cluster.replication.read_messages import (
    BITS,
    MEMBER_BITS,
    OpenReads,
    ReadsGranted,
    RenewReads,
)
from cache.features.entries.reads import read_entry
from cache.features.lockstep import is_gathering
from cache.store.header import READ_MASK
from cache.values.codec import encode_key
from cache.values.entries import UNKNOWN
from cache.values.keys import Key

RENEWAL_TIMEOUT: Final = 0.5
"""Seconds for a renewal, and the pause after a session could not begin. Reads then go to the owner."""


class NearReader:
    """A `Reader` whose values lag behind their owners by at most `bound` seconds."""

    def __init__(self, backend: ClusterBackend, copies: NearCopies, bound: float) -> None:
        self._backend = backend
        self._near = near = backend.near
        self.copies = copies
        self._bound = min(bound, copies.bound)
        near.reader = near.reader or backend.random.randint(MEMBER_BITS + 1, BITS)

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return a fresh copy, or `UNKNOWN`."""
        backend = self._backend
        if backend.is_closed or is_gathering(backend):
            return UNKNOWN  # type: ignore[no-any-return]
        return self.copies.get(encode_key(key), backend.monotonic(), self._bound) or UNKNOWN

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        return [self.peek(name, key) for key in keys]

    async def fetch(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return the value of each key: a copy that a renewal has shown to be fresh, or else the owner's."""
        backend = self._backend
        if is_gathering(backend):
            return [UNKNOWN] * len(keys)
        await backend.learn_routes()
        places = (backend.locate(name, encode_key(key)) for key in keys)
        for owner, at in {backend.owner_of(at): at for at in places}.items():
            if self._bound and owner is not None and not await backend.refusal(at):
                await self._renew(owner)
        values = self.peek_many(name, keys)
        absent = [index for index, value in enumerate(values) if value is UNKNOWN]
        if absent:
            read = await self._read(name, [keys[index] for index in absent])
            for index, value in zip(absent, read, strict=True):
                values[index] = value
        return values

    async def _renew(self, owner: Address) -> None:
        """Learn what has changed at an owner, if that is due."""
        backend, near, token = self._backend, self._near, object()
        now, session = backend.monotonic(), near.sessions.get(owner)
        if session is not None and now - session.granted_at < self.copies.bound * RATE:
            return
        if near.refused_until.get(owner, now) > now:
            return
        if near.asking.setdefault(owner, token) is not token:
            return
        try:
            # The session is lost with any response, because only that has its invalidations.
            if (session := near.sessions.pop(owner, None)) is not None:
                used, session.used = session.used, set()
                if await self._ask(owner, session, RenewReads(session.number, list(used))):
                    return
                near.gaps += 1
            members = backend.routes.members.values() if backend.routes else ()
            for gone in near.sessions.copy().keys() - members:
                near.gaps += near.sessions.pop(gone, None) is not None
            session = NearSession(backend.random.getrandbits(62))
            if not await self._ask(owner, session, OpenReads(session.number, near.reader, None)):
                refused = {one: at for one, at in near.refused_until.items() if at > now}
                near.refused_until = {**refused, owner: backend.monotonic() + RENEWAL_TIMEOUT}
        finally:
            near.asking.pop(owner, None)

    async def _ask(
        self, owner: Address, session: NearSession, request: OpenReads | RenewReads
    ) -> bool:
        backend, near = self._backend, self._near
        lines, sent_at = await backend.lines(), backend.monotonic()
        if type(response := await lines.call(owner, request, RENEWAL_TIMEOUT)) is not ReadsGranted:
            return False
        near.stamps.update(response.stamps)
        session.granted_at, near.sessions[owner] = sent_at, session
        return True

    async def _read(self, name: str, keys: list[Key]) -> list[bytes | None]:
        backend, copies, sessions = self._backend, self.copies, self._near.sessions
        routes, now = backend.routes, backend.monotonic()
        places = [backend.locate(name, encode_key(key)) for key in keys]
        tickets = []
        for at in places:
            session = sessions.get(backend.owner_of(at) or Address("")) or NearSession()
            tickets.append(copies.begin_read(at[1], at[2] & READ_MASK, session, now))
        rows: list[tuple[bytes | None, float]] = [(None, 0.0)] * len(keys)
        try:
            for index, row in enumerate(await backend.fetch(name, keys, self._near.reader)):
                if type(row) is not Lent:
                    entry, _ = await read_entry(backend, places[index])
                    rows[index] = entry and entry.value, 0.0
                else:  # Under other routes, another owner may have responded than that of the session.
                    rows[index] = row.value, row.seconds if backend.routes is routes else 0.0
        finally:
            for at, ticket, row in zip(places, tickets, rows, strict=True):
                copies.end_read(at[1], ticket, *row)
        return [value for value, _ in rows]
