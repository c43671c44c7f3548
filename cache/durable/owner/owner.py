"""`Owner`: serves the requests for one shard."""

from __future__ import annotations

from typing import assert_never

from cache.codec import encode_value
from cache.durable.errors import KeyConflictError, TooLargeError, UnknownRunError
from cache.durable.messages import (
    CallEntity,
    Cancel,
    Request,
    Retry,
    Send,
    ShardResponse,
    Submit,
    Watch,
)
from cache.durable.owner.dispatch import Dispatcher
from cache.durable.owner.replies import Replies
from cache.durable.owner.runs import CallOwner, Runs
from cache.durable.owner.schedules import Schedules
from cache.durable.owner.shard import Shard, Workplace
from cache.durable.owner.turns import Turns
from cache.durable.records import ShardRecords
from cache.durable.store import shard_of
from cache.durable.values import Failure
from cache.errors import NotOwnerError


class Owner:
    """Serves a shard with one token, once `restore` has returned."""

    def __init__(
        self,
        number: int,
        token: int,
        workplace: Workplace,
        dispatcher: Dispatcher,
        call_owner: CallOwner,
    ) -> None:
        self.shard = Shard(number, token, workplace)
        self.runs = Runs(self.shard, dispatcher, call_owner)
        self.schedules = Schedules(self.shard, self.runs)
        self._number = number
        self._is_restored = False
        self._replies = Replies(self.shard)
        self._turns = Turns(self.shard, self.runs, self._replies)

    async def restore(self, records: ShardRecords) -> None:
        """Continue from the shard's records, and start due runs. The shard may be lost during this call."""
        workplace, number = self.shard.workplace, self._number
        self._turns.restore(records.entities)
        await self._replies.restore(records.replies)
        await self.runs.restore(records.runs.values())
        self._is_restored = True
        if self.shard.is_lost or not workplace.is_worker:
            return
        self.schedules.mark_removed(records)
        for name, schedule in workplace.catalog.schedules.items():
            if shard_of(name) == number:
                spec = workplace.catalog.tasks[name]
                self.schedules.start_schedule(spec, schedule, records.schedules.get(name))
        for name, spec in workplace.catalog.singletons.items():
            if shard_of(name) == number:
                self.schedules.start_singleton(spec)

    async def serve(self, request: Request) -> ShardResponse:
        """Apply a request, and respond when all that the response reveals is durable.

        Raises:
            RejectedError: the request was not applied.
            IndeterminateError: it may have been applied.
        """
        self.shard.check()
        if not self._is_restored:  # The request could repeat one whose record is still missing.
            raise NotOwnerError(f"shard {self._number} is still being read")
        self.shard.workplace.committer.check_writable()
        try:
            response = await self._apply(request)
        except (KeyConflictError, TooLargeError, UnknownRunError) as error:
            response = ShardResponse(failure=Failure.of(error.with_traceback(None)))
        await self.shard.commit()
        return response

    async def _apply(self, request: Request) -> ShardResponse:
        match request:
            case Submit():
                if self.runs.check_submit(request):
                    self.runs.add(request)
                return ShardResponse()
            case Watch():
                return ShardResponse(run=await self.runs.watch(request))
            case CallEntity():
                self._replies.fence(request)
                return await self._turns.call(request)
            case Send() | Cancel() | Retry():
                self._replies.fence(request)
                if (value := self._replies.find(request)) is None:
                    value = encode_value(self._change_run(request))
                    self._replies.add(request, value)
                return ShardResponse(value)
            case _:
                assert_never(request)

    def _change_run(self, request: Send | Cancel | Retry) -> bool:
        if isinstance(request, Send):
            return self.runs.send(request)
        change = self.runs.cancel if isinstance(request, Cancel) else self.runs.retry
        return change(request.target)

    def close(self) -> None:
        """Stop serving. Changes that were made before are still written."""
        self.shard.lose()
        self.schedules.stop()
        self.runs.close()
