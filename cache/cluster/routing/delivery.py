"""Delivers requests on single keys in `Pipelined` messages, and retries them in order for each key.

Pipelines use it for all attempts. `set_many` and `delete_many` use it for retries, because their own messages
need consecutive operation ids.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

from cache.cluster.ids import MemberId
from cache.cluster.maps.messages import Pipelined, PipelineReplies, as_retry
from cache.cluster.routing.outcomes import NOT_APPLIED, RETRIED, UNBATCHED_MAX, each, uncertain
from cache.cluster.routing.router import Router
from cache.cluster.transport.failures import failure_to_exception
from cache.cluster.wire.encoding import decode_reply, encode_message
from cache.cluster.wire.messages import Failure
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, IndeterminateError, UnavailableError
from cache.keys import Key


class KeyCall:
    """One request on one key, and its outcome once that is final."""

    __slots__ = ("key", "may_be_applied", "message", "outcome")

    def __init__(self, key: Key, message: Any) -> None:  # Any: a map request
        self.key = key
        self.message = message
        self.may_be_applied = False
        """Whether any attempt was sent and its outcome is unknown."""
        self.outcome: Reply | CacheError | None = None

    def note_failure(self, error: CacheError) -> None:
        """Record the error of an attempt that will be retried."""
        if isinstance(error, IndeterminateError):
            self.may_be_applied, self.message = True, as_retry(self.message)


class Delivery:
    """Sends the calls of one pipeline or batch to their owners."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._abandoned: dict[bytes, CacheError] = {}
        """Keys with a failed call that may still arrive. No later call may be sent before it."""

    async def attempt(self, calls: Sequence[KeyCall], deadline: float) -> None:
        """Send each call at most once. Calls that need a retry get no outcome."""
        of_owner = self._by_owner(calls)
        await each(of_owner, lambda owner: self._send(owner, of_owner[owner], deadline))

    async def retry(self, calls: Sequence[KeyCall], deadline: float) -> None:
        """Retry the calls without an outcome until each has one. Nothing is sent after `deadline`.

        The keys of each owner are spread over concurrent queues, because an owner with a store runs the calls
        of one message one after the other.
        """
        of_owner = self._by_owner([call for call in calls if call.outcome is None])

        async def spread(owner: MemberId | None) -> None:
            numbers: dict[bytes, int] = {}
            queues: dict[int, deque[KeyCall]] = {}
            for call in of_owner[owner]:
                number = numbers.setdefault(call.message.key, len(numbers) % UNBATCHED_MAX)
                queues.setdefault(number, deque()).append(call)
            ended = await each(queues, lambda number: self._drain(queues[number], deadline))
            assert not any(ended.values()), "errors are the outcomes of calls"

        if of_owner:
            await each(of_owner, spread)

    def report_writes(self, calls: Iterable[KeyCall]) -> None:
        """Pass the calls to `Router.on_write`, which cannot look into a `Pipelined` message."""
        if self._router.on_write is not None:
            for call in calls:
                self._router.on_write(call.message)

    async def _drain(self, queue: deque[KeyCall], deadline: float) -> None:
        """Alternate between one call, which the router retries until an owner responds, and a batch.

        A batch that fails makes the next one smaller, because it may have exceeded a limit.
        """
        size = size_max = self._router.config.limits.batch_keys_max
        while first := self._take(queue, 1):
            (call,) = first
            message = call.message
            try:
                call.outcome = await self._router.call_owner(message.partition, message, deadline)
            except CacheError as error:
                self._fail(call, error)
                if isinstance(error, NOT_APPLIED):
                    continue  # `Router.check` may have raised it, and that applies to batches, too.
            if batch := self._take(queue, size):
                await self.attempt(batch, deadline)
                left = [call for call in batch if call.outcome is None]
                queue.extendleft(reversed(left))
                size = max(1, len(batch) // 4) if left else min(2 * size, size_max)

    def _take(self, queue: deque[KeyCall], count: int) -> list[KeyCall]:
        """Remove and return the next `count` calls that may be sent. Those on abandoned keys fail."""
        taken: list[KeyCall] = []
        while queue and len(taken) < count:
            call = queue.popleft()
            if (before := self._abandoned.get(call.message.key)) is None:
                taken.append(call)
            else:
                self._fail(call, UnavailableError(f"not tried after an earlier one: {before}"))
        return taken

    async def _send(
        self, owner: MemberId | None, calls: Sequence[KeyCall], deadline: float
    ) -> None:
        """Send calls to their owner, one message at a time.

        Once a call needs a retry, later ones on its key are left to the retry, too. Otherwise:

        1. Two messages each carry a call on the same key.
        2. The overloaded owner rejects the first message and accepts the second.
        3. The first call is retried, and takes effect last.
        """
        config = self._router.config
        waiting: dict[bytes, None] = {}
        limit = config.limits.batch_keys_max
        for start in range(0, len(calls), limit):
            batch = [one for one in calls[start : start + limit] if one.message.key not in waiting]
            message = Pipelined([encode_message(one.message) for one in batch])
            share = (deadline - self._router.clock.monotonic()) / config.operation_timeout
            if share <= 0:
                return
            if batch:
                (reply,) = await self._router.to_members([(owner, message)], share=share)
                self._settle(batch, reply)
                waiting.update((one.message.key, None) for one in batch if one.outcome is None)

    def _settle(self, batch: Sequence[KeyCall], reply: Reply | CacheError) -> None:
        """Give the calls of one message their outcomes, except those that need a retry."""
        if isinstance(reply, CacheError):
            for call in batch:
                call.note_failure(reply)
            return
        assert isinstance(reply, PipelineReplies)
        for call, body in zip(batch, reply.replies, strict=True):
            response = decode_reply(body)
            if not isinstance(response, Failure):
                call.outcome = response
                self._router.note_reply(call.message, response)
            elif isinstance(error := failure_to_exception(response), RETRIED):
                call.note_failure(error)
            else:
                self._fail(call, error)

    def _fail(self, call: KeyCall, error: CacheError) -> None:
        call.outcome = uncertain(call.key, error) if call.may_be_applied else error
        if isinstance(call.outcome, RETRIED):
            self._abandoned.setdefault(call.message.key, error)

    def _by_owner(self, calls: Sequence[KeyCall]) -> dict[MemberId | None, list[KeyCall]]:
        of_owner: dict[MemberId | None, list[KeyCall]] = {}
        owners = self._router.owners
        for call in calls:
            of_owner.setdefault(owners[call.message.partition], []).append(call)
        return of_owner
