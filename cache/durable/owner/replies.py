"""`Replies`: the results of calls that changed something, so that a repeated call takes effect once."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from cache.durable.errors import KeyConflictError
from cache.durable.messages import CallEntity, Cancel, Retry, Send
from cache.durable.owner.shard import Shard
from cache.durable.records import REPLY, ReplyRecord, key_of

Repeatable = Send | Cancel | Retry | CallEntity


class Replies:
    """Stores each result in the same write as its effect, and deletes it when no retry can come."""

    def __init__(self, shard: Shard, stored: Mapping[bytes, ReplyRecord]) -> None:
        self._shard = shard
        self._replies: dict[bytes, ReplyRecord] = {}
        # After a long outage, the step that made a keyed call may be about to repeat it.
        grace = shard.workplace.clock.wall() + shard.workplace.config.keep_finished
        for key, reply in stored.items():
            self._keep(key, reply, max(reply.expires, grace) if reply.is_keyed else reply.expires)

    def find(self, request: Repeatable, digest: int = 0) -> bytes | None:
        """Return the result of an earlier attempt, if there is one.

        Raises:
            KeyConflictError: an earlier call with this key had another digest.
        """
        reply = self._replies.get(key_of(REPLY, request.target, request.operation))
        if reply is not None and reply.digest != digest:
            raise KeyConflictError(
                f"key {request.operation!r} belongs to another call of {request.target}; pass the same"
                " arguments, or use another key"
            )
        return None if reply is None else reply.value

    def add(self, request: Repeatable, value: bytes, digest: int = 0) -> None:
        """Remember the result of a request."""
        workplace, key = self._shard.workplace, key_of(REPLY, request.target, request.operation)
        keep = workplace.config.keep_keyed if request.is_keyed else workplace.config.keep_finished
        reply = ReplyRecord(digest, value, workplace.clock.wall() + keep, request.is_keyed)
        self._shard.put(key, reply)
        self._keep(key, reply, reply.expires)

    def _keep(self, key: bytes, reply: ReplyRecord, until: float) -> None:
        self._replies[key] = reply
        self._shard.at(key, until, partial(self._forget, key))

    def _forget(self, key: bytes) -> None:
        del self._replies[key]
        self._shard.put(key, None)
