"""The messages with which listeners poll owners for changes of entries. Pure."""

from __future__ import annotations

from cache.cluster.wire.messages import SecondsRemaining, WireMessage, require_equal_lengths


class WatchEntries(WireMessage, frozen=True, tag=107):
    """Long-polls for a map's changes after `sequence`. The response is `EntryChanges` within `wait` s."""

    map: str
    journal: int
    """Id of the journal. 0 starts now, and -1 at the journal's beginning. An unknown id counts as a gap."""
    sequence: int
    kinds: list[int]
    key: bytes | None
    prefix: bytes
    """Prefix that text and bytes keys must have, or empty for all keys."""
    include_value: bool
    wait: SecondsRemaining


class EntryChanges(WireMessage, frozen=True, tag=108):
    """The matching changes as columns, and the position up to which the journal was searched."""

    journal: int
    sequence: int
    latest: int
    missed: int
    """Number of discarded changes, matching or not, or -1 if unknown."""
    owned: int
    """Partitions that the sender serves."""
    sequences: list[int]
    kinds: list[int]
    """`EVENT_…` constants of entry_events/log.py."""
    keys: list[bytes]
    values: list[bytes | None]
    timestamps: list[int]
    """Timestamp of the version that each change concerns."""
    member: str
    """Id of the sender, which may have taken over the address of the polled member."""

    def __post_init__(self) -> None:
        columns = (self.kinds, self.keys, self.values, self.timestamps)
        require_equal_lengths(self.sequences, *columns)
