"""Reads what the workers of release 039c8336 have left on one host: dumps of format 1.

Nothing here changes or removes a file.
"""

from cache.upgrades.dumps.folders import find_dumps, find_member_dumps, running_workers
from cache.upgrades.dumps.merging import last_version, read_dumps
from cache.upgrades.dumps.positions import parse_position
from cache.upgrades.dumps.records import header_of
from cache.upgrades.stored import (
    Stored,
    StoredEntry,
    StoredIndexes,
    StoredLock,
    StoredTopic,
    StoredWrite,
)

__all__ = [
    "Stored",
    "StoredEntry",
    "StoredIndexes",
    "StoredLock",
    "StoredTopic",
    "StoredWrite",
    "find_dumps",
    "find_member_dumps",
    "header_of",
    "last_version",
    "parse_position",
    "read_dumps",
    "running_workers",
]
