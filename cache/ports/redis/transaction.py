"""The commands and the watched keys that a client has collected for `EXEC`."""

from __future__ import annotations

from dataclasses import dataclass, field

from cache.features.redis.command import RespCommand
from cache.features.redis.replies import ErrorReply


@dataclass(slots=True)
class ClientTransaction:
    """The state of one client from `WATCH` or `MULTI` until `EXEC` or `DISCARD`."""

    is_open: bool = False
    is_rejected: bool = False
    """Whether `WATCH` or a queued command failed, so that `EXEC` runs nothing."""
    watched: dict[tuple[int, bytes], int] = field(default_factory=dict)
    """Versions, by database and key."""
    on_rows: list[list[bytes]] = field(default_factory=list)
    """The commands that run atomically."""
    commands: list[tuple[RespCommand, list[bytes]] | ErrorReply | None] = field(
        default_factory=list
    )
    """For each command: its row and words, its error, or None for the next of `on_rows`."""
    key_count: int = 0
    word_count: int = 0
    size_bytes: int = 0
