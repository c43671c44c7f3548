"""The commands and the watched keys that a client has collected for `EXEC`, by slot."""

from __future__ import annotations

from dataclasses import dataclass, field

from cache.features.redis.replies import ErrorReply
from cache.store.addresses import At


@dataclass(slots=True)
class SlotCommands:
    """A transaction's commands for one slot. The slot's owner runs them atomically."""

    keys: dict[bytes, At] = field(default_factory=dict)
    commands: list[list[bytes]] = field(default_factory=list)
    key_count: int = 0
    """Number of keys that the commands name, including repetitions."""


@dataclass(slots=True)
class Transaction:
    """The state of one client from `WATCH` or `MULTI` until `EXEC` or `DISCARD`."""

    is_open: bool = False
    is_rejected: bool = False
    """Whether `WATCH` or a queued command failed, so that `EXEC` runs nothing."""
    watched: dict[tuple[int, bytes], int] = field(default_factory=dict)
    """Versions, by database and key."""
    commands: list[tuple[list[bytes] | ErrorReply, list[int]]] = field(default_factory=list)
    """The words or the error of each command, and the slot of each piece into which it was split."""
    parts: dict[int, SlotCommands] = field(default_factory=dict)
    has_writes: bool = False
    indivisible: str = ""
    """Name of a command that restricts the transaction to one slot, or empty."""
    needs_hash_tag: bool = False
    """Whether a hash tag is the only remedy for `CROSSSLOT`, because a plain pipeline would not help."""
    word_count: int = 0
    size_bytes: int = 0
