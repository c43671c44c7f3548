"""`Replies`: the results of calls that changed something, so that a repeated call takes effect once.

A call that failed has no stored reply, and neither has a turn without a key that changed nothing. A *fence*
prevents this race for such a step:

1. A worker hangs just before it sends the step.
2. Its successor sends the step, and records that it had no effect.
3. The target changes.
4. The first worker continues, and the step takes effect.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from cache.durable.errors import KeyConflictError
from cache.durable.messages import Repeatable
from cache.durable.owner.shard import Shard
from cache.durable.pacing import for_each
from cache.durable.records import REPLY, ReplyRecord, key_of
from cache.errors import NotOwnerError


class Replies:
    """Stores each result in the same write as its effect, and deletes it when no retry can come."""

    def __init__(self, shard: Shard) -> None:
        self._shard = shard
        self._replies: dict[bytes, ReplyRecord] = {}

    async def restore(self, stored: Mapping[bytes, ReplyRecord]) -> None:
        """Remember the results of an earlier owner."""
        clock, grace = self._shard.workplace.clock, self._shard.workplace.config.grace

        def keep(key: bytes) -> None:
            reply = stored[key]
            earliest = clock.wall() + grace(is_keyed=reply.is_keyed)
            self._keep(key, reply, max(reply.expires, earliest))

        await for_each(stored, keep)

    def fence(self, request: Repeatable) -> None:
        """Record the token of a step that an earlier worker may still send.

        Raises:
            NotOwnerError: a later worker has sent this step.
        """
        if (fence := request.fence) is None:
            return
        key = key_of(REPLY, request.target, f"\0{fence.step}")  # No operation has a NUL.
        if (known := self._replies.get(key)) is not None and fence.token < known.token:
            raise NotOwnerError("the run of this step has a new owner")
        if fence.has_predecessor:
            self._store(key, 0, b"", is_keyed=True, token=fence.token)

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
        key = key_of(REPLY, request.target, request.operation)
        self._store(key, digest, value, is_keyed=request.is_keyed)

    def _store(
        self, key: bytes, digest: int, value: bytes, *, is_keyed: bool, token: int = 0
    ) -> None:
        workplace = self._shard.workplace
        keep = workplace.config.keep_keyed if is_keyed else workplace.config.keep_finished
        reply = ReplyRecord(digest, value, workplace.clock.wall() + keep, is_keyed, token)
        self._shard.put(key, reply)
        self._keep(key, reply, reply.expires)

    def _keep(self, key: bytes, reply: ReplyRecord, until: float) -> None:
        self._replies[key] = reply
        self._shard.at(key, until, partial(self._discard, key))

    def _discard(self, key: bytes) -> None:
        del self._replies[key]
        self._shard.put(key, None)
