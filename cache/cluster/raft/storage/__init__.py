"""Durable storage for replicated logs, snapshots and key-value pairs."""

from cache.cluster.raft.storage.base import (
    AppendToLog,
    Compact,
    Delete,
    FinishSnapshot,
    GroupState,
    Identity,
    MemberStorage,
    PutValue,
    RemoveGroup,
    SetHardState,
    SnapshotChunk,
    StoredHardState,
    StoredLogEntry,
    StoredSnapshot,
    Truncate,
    Write,
)
from cache.cluster.raft.storage.memory import MemoryStorage
from cache.cluster.raft.storage.sqlite import SqliteStorage

__all__ = [
    "AppendToLog",
    "Compact",
    "Delete",
    "FinishSnapshot",
    "GroupState",
    "Identity",
    "MemberStorage",
    "MemoryStorage",
    "PutValue",
    "RemoveGroup",
    "SetHardState",
    "SnapshotChunk",
    "SqliteStorage",
    "StoredHardState",
    "StoredLogEntry",
    "StoredSnapshot",
    "Truncate",
    "Write",
]
