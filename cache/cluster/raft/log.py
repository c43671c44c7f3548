"""The log of one replica: a base, the entries above it, and how far each is known to be safe. Pure.

    base ≤ applied ≤ commit ≤ last,  stable ≤ last

Entries up to `base` were compacted; its term is kept to check the next entry. Entries up to `stable` were
passed on to be stored. A conflict truncates the log, but never at or below `commit`. That would mean that two
leaders committed different entries, so it fails an assertion.

Source: Ongaro & Ousterhout, In Search of an Understandable Consensus Algorithm, 2014, §5.3, §5.4, §7.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cache.cluster.raft.messages import LogEntry, Snapshot

ENTRY_BYTES: Final = 64
"""Bytes of overhead counted for each entry, so that empty entries are limited too."""


def size_of(entry: LogEntry) -> int:
    """Return roughly the bytes that an entry takes in a message."""
    return len(entry.data) + ENTRY_BYTES


class RaftLog:
    """A replica's entries in memory. `take_unstable` returns those that must be stored."""

    def __init__(self, snapshot: Snapshot, entries: Sequence[LogEntry]) -> None:
        """Create the log from the stored snapshot and entries.

        The oldest entry becomes the base if the snapshot covers it, because only its term is needed.
        """
        self.base_index, self.base_term = snapshot.index, snapshot.term
        if entries and entries[0].index <= snapshot.index:
            self.base_index, self.base_term = entries[0].index, entries[0].term
            entries = entries[1:]
        self._entries = list(entries)
        assert all(
            entry.index == self.base_index + place for place, entry in enumerate(entries, 1)
        ), "storage gave back a log with a gap"
        assert self.last_index >= snapshot.index, "the log ends below its snapshot"
        self.commit = self.applied = snapshot.index
        self._base_time = snapshot.time
        self.stable = self.last_index
        self._delete_below: int | None = None
        self._delete_above: int | None = None
        self.uncommitted_bytes = sum(size_of(e) for e in self._after(self.commit))

    # -- reading ---------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """Index of the first entry that is not compacted."""
        return self.base_index + 1

    @property
    def last_index(self) -> int:
        """Index of the last entry, or of the base."""
        return self.base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        """Term of the last entry, or of the base."""
        return self._entries[-1].term if self._entries else self.base_term

    @property
    def last_time(self) -> float:
        """The group's clock at the last entry."""
        return self._entries[-1].time if self._entries else self._base_time

    def term_at(self, index: int) -> int | None:
        """Return the term at `index`; None outside the log."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.last_index:
            return self._entries[index - self.base_index - 1].term
        return None

    def entry_at(self, index: int) -> LogEntry:
        """Return the entry at `index`, which must be here."""
        assert self.base_index < index <= self.last_index, "no such entry"
        return self._entries[index - self.base_index - 1]

    def _after(self, index: int) -> list[LogEntry]:
        return self._entries[index - self.base_index :]

    def slice(self, start: int, bytes_max: int) -> tuple[LogEntry, ...]:
        """Return the entries from `start` that fit in `bytes_max`. The first one may exceed it."""
        chosen: list[LogEntry] = []
        size = 0
        for place in range(start - self.base_index - 1, len(self._entries)):
            entry = self._entries[place]
            size += size_of(entry)
            if chosen and size > bytes_max:
                break
            chosen.append(entry)
        return tuple(chosen)

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with this last entry is at least as up to date as this log (§5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def find_conflict(self, index: int, term: int) -> tuple[int, int]:
        """Return the last index at or below `index` whose term is at most `term`, and that term.

        Later entries up to `index` cannot match a log that has `term` at `index`, because terms only rise.
        """
        index = min(index, self.last_index)
        while index > self.base_index:
            known = self.entry_at(index).term
            if known <= term:
                return index, known
            index -= 1
        return self.base_index, self.base_term

    # -- growing ---------------------------------------------------------------------------------

    def append(self, entry: LogEntry) -> None:
        """Append one entry at the next index."""
        assert entry.index == self.last_index + 1, "an entry out of order"
        assert entry.term >= self.last_term, "terms fall in the log"
        self._entries.append(entry)
        self.uncommitted_bytes += size_of(entry)

    def merge(self, entries: Sequence[LogEntry]) -> int | None:
        """Merge entries that follow a matching position; return the lowest changed index, or None.

        Matching entries stay untouched, because a delayed message must not undo a later one (§5.3).
        """
        for place, entry in enumerate(entries):
            if self.term_at(entry.index) != entry.term:
                self._truncate(entry.index - 1)
                for new in entries[place:]:
                    self.append(new)
                return entry.index
        return None

    def _truncate(self, last: int) -> None:
        if last >= self.last_index:
            return
        assert last >= self.commit, "a committed entry would be overwritten"
        self.uncommitted_bytes -= sum(size_of(entry) for entry in self._after(last))
        del self._entries[last - self.base_index :]
        if last < self.stable:
            self.stable = self._delete_above = last

    def commit_to(self, index: int) -> None:
        """Raise the commit index to `index`. A lower index has no effect."""
        assert index <= self.last_index, "commit beyond the log"
        if index > self.commit:
            newly = self._entries[self.commit - self.base_index : index - self.base_index]
            self.uncommitted_bytes -= sum(size_of(entry) for entry in newly)
            self.commit = index

    def take_committed(self) -> tuple[LogEntry, ...]:
        """Return the entries to be applied now, each once."""
        first, last = self.applied - self.base_index, self.commit - self.base_index
        self.applied = self.commit
        return tuple(self._entries[first:last])

    # -- shrinking, saving -----------------------------------------------------------------------

    def compact(self, through: int) -> None:
        """Discard the entries up to `through`, which a snapshot covers."""
        assert through <= self.applied, "compacted before it was applied"
        if through <= self.base_index:
            return
        last = self.entry_at(through)
        del self._entries[: through - self.base_index]
        self.base_index, self.base_term, self._base_time = through, last.term, last.time
        self.stable = max(self.stable, through)
        self._delete_below = through  # The base stays on disk, because its term is needed.

    def restore(self, snapshot: Snapshot) -> None:
        """Discard all entries, and continue after a leader's snapshot."""
        assert snapshot.index > self.commit, "a snapshot of the past"
        self._entries.clear()
        self.base_index, self.base_term = snapshot.index, snapshot.term
        self._base_time = snapshot.time
        self.commit = self.applied = self.stable = snapshot.index
        self.uncommitted_bytes = 0
        self._delete_below, self._delete_above = snapshot.index + 1, snapshot.index

    def take_unstable(self) -> tuple[int | None, int | None, tuple[LogEntry, ...]]:
        """Return (delete below, delete above, entries to write), and mark all entries as stable."""
        below, above = self._delete_below, self._delete_above
        entries = tuple(self._after(self.stable))
        self._delete_below = self._delete_above = None
        self.stable = self.last_index
        return below, above, entries
