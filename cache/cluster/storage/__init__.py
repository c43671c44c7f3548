"""Durable storage for replicated logs, snapshots and key-value pairs."""

from cache.cluster.storage.base import (
    Append,
    Compact,
    Delete,
    Entry,
    FinishSnapshot,
    Forget,
    GroupState,
    HardState,
    Identity,
    Put,
    SetHardState,
    Snapshot,
    SnapshotChunk,
    Storage,
    Truncate,
    Write,
)
from cache.cluster.storage.memory import MemoryStorage
from cache.cluster.storage.sqlite import SqliteStorage

__all__ = [
    "Append",
    "Compact",
    "Delete",
    "Entry",
    "FinishSnapshot",
    "Forget",
    "GroupState",
    "HardState",
    "Identity",
    "MemoryStorage",
    "Put",
    "SetHardState",
    "Snapshot",
    "SnapshotChunk",
    "SqliteStorage",
    "Storage",
    "Truncate",
    "Write",
]
