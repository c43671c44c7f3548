"""A disk and a state machine for one simulated replica."""

from __future__ import annotations

import hashlib
import math

import msgspec

from cache.cluster.raft.messages import LogEntry
from cache.cluster.raft.outputs import Persist, Persisted


class Disk:
    """A simulated disk. Only whole, synced `Persist`s survive a crash."""

    def __init__(self, persisted: Persisted) -> None:
        self.hard_state = persisted.hard_state
        self.snapshot = persisted.snapshot
        self.entries: dict[int, LogEntry] = {entry.index: entry for entry in persisted.entries}
        self.write_count = 0

    def write(self, persist: Persist) -> None:
        """Make one `Persist` durable, in the order of its fields."""
        self.write_count += 1
        if persist.hard_state is not None:
            self.hard_state = persist.hard_state
        if persist.snapshot is not None:
            self.snapshot = persist.snapshot
        below, above = persist.delete_below, persist.delete_above
        for index in list(self.entries):
            if (below is not None and index < below) or (above is not None and index > above):
                del self.entries[index]
        self.entries.update((entry.index, entry) for entry in persist.entries)

    def read(self) -> Persisted:
        """Return what a restarted replica begins with."""
        entries = tuple(self.entries[index] for index in sorted(self.entries))
        return Persisted(self.hard_state, self.snapshot, entries)


class Registers:
    """A state machine in which `key=value` sets a register and returns its previous value.

    It hashes all applied commands, so two machines are equal only after the same commands in the same order.
    """

    due_at = math.inf

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.applied: dict[str, int] = {}
        """How often each value was applied."""
        self.chain = b""

    def apply(self, command: bytes, *, index: int, time: float, session: int) -> bytes:
        """Set a register."""
        key, _, value = command.decode().partition("=")
        before = self.values.get(key, "")
        self.values[key] = value
        self.applied[value] = self.applied.get(value, 0) + 1
        self._note(command + f"{index} {time!r} {session}".encode())
        return before.encode()

    def session_ended(self, session: int, *, index: int, time: float) -> None:
        """Record the end of a session."""
        self._note(f"{session} ended {index} {time!r}".encode())

    def expire(self, *, index: int, time: float) -> None:
        """Do nothing, because registers never expire."""

    def _note(self, text: bytes) -> None:
        self.chain = hashlib.blake2b(self.chain + text, digest_size=16).digest()

    def snapshot(self) -> bytes:
        """Return the whole state, encoded in a fixed order."""
        return msgspec.msgpack.encode(
            (self.chain, sorted(self.values.items()), sorted(self.applied.items()))
        )

    def restore(self, data: bytes) -> None:
        """Replace the state with a snapshot."""
        self.chain, values, applied = msgspec.msgpack.decode(
            data, type=tuple[bytes, list[tuple[str, str]], list[tuple[str, int]]]
        )
        self.values, self.applied = dict(values), dict(applied)
