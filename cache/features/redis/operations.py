"""The operations that run Redis commands: one command, a pipeline, a transaction or a script alike."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from cache.features.redis.data.table import apply
from cache.features.redis.database import Context, RedisDatabase, require
from cache.features.redis.replies import OK, RESP2, ErrorReply, encode, size_bytes
from cache.store.operation import Operation
from cache.store.rows import Rows

PIPELINE_BYTES: Final = 64 << 10
"""Bytes of replies after which a pipeline's batch ends, so that a slow reader holds little."""

_SET: Final = (b"SET", b"set")
_OK: Final = encode(OK, RESP2)


class CommandResults(Struct, frozen=True, array_like=True):
    """The replies of some commands, and the messages of their scripts."""

    replies: list[bytes | int]
    """Each is a number, or encoded for the client."""
    published: list[tuple[bytes, bytes]]


class RunCommands(Operation[CommandResults | None], frozen=True):
    """Runs commands in the database of `at`. Returns None if a watched key has another version."""

    commands: list[Annotated[list[bytes], Meta(min_length=1)]]
    watched: list[tuple[bytes, int]]
    context: Context
    is_pipeline: bool = False
    """Whether it may stop early, and return the replies so far."""

    is_edit = True

    def apply(self, rows: Rows, now: float) -> CommandResults | None:
        db = RedisDatabase(rows, now, self.at, self.context)
        if self.writes and rows.settings.has_rules:
            db.idle_seconds = rows.settings.rules(db.name).max_idle
        db.is_pipeline, db.is_full = self.is_pipeline, self.writes and not rows.has_room()
        outcome = self.run_on(db)
        if outcome is not None and db.is_replicated and len(self.commands) > 1:
            size = rows.written + size_bytes([*outcome.replies])
            what = "its changes and replies (limits.value_bytes_max)"
            require(size, self.context.value_bytes_max, what)
        return outcome

    def run_on(self, db: RedisDatabase) -> CommandResults | None:
        """Run the commands, or raise `CodecError` if they exceed a limit."""
        for key, version in self.watched:
            if apply(db, [b"step.version", key]) != version:
                return None
        pairs = [words[1:] for words in self.commands if len(words) == 3 and words[0] in _SET]
        if len(pairs) == len(self.commands) > 1 and self.writes:
            db.require_room()
            db.put_all(pairs)
            return CommandResults([_OK] * len(pairs), [])
        replies: list[bytes | int] = []
        size, limit, protocol = 0, self.context.reply_bytes_max, self.context.protocol
        for words in self.commands:
            reply = apply(db, words, may_write=self.writes)
            size += size_bytes(reply)
            # One string may be as large as a value.
            if size > limit and (
                len(self.commands) > 1 or not isinstance(reply, bytes | ErrorReply)
            ):
                require(size, limit, "its replies (limits.resp_output_bytes_max)")
            replies.append(reply if type(reply) is int else encode(reply, protocol))
            if size > PIPELINE_BYTES and self.is_pipeline:
                break
        return CommandResults(replies, db.published)


class ReadCommands(RunCommands, frozen=True):
    """Runs commands that change nothing."""

    writes = False
    is_edit = False


class RemoveCommands(RunCommands, frozen=True):
    """Runs `DEL` and `UNLINK`, which work on a full disk too."""

    removes = True
