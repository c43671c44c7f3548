"""`Turns`: runs the methods of a shard's entities, one at a time for each entity."""

from __future__ import annotations

import asyncio
from contextvars import Context
from weakref import WeakValueDictionary

from msgspec.structs import replace

from cache.asyncio_cleanup import time_limit
from cache.durable.catalog import EntitySpec
from cache.durable.errors import KeyConflictError
from cache.durable.frames import CURRENT, Turn
from cache.durable.messages import CallEntity, ShardResponse, Submit
from cache.durable.owner.execution import Changed
from cache.durable.owner.replies import Replies
from cache.durable.owner.runs import Runs
from cache.durable.owner.shard import Shard
from cache.durable.records import ENTITY, key_of
from cache.durable.values import Failure, UnknownFields, digest_of, message_of
from cache.errors import CodecError, OverloadedError, UnavailableError


class Turns:
    """Holds the encoded states of entities. An instance exists only during its turn."""

    def __init__(self, shard: Shard, runs: Runs, replies: Replies) -> None:
        self._shard = shard
        self._states: dict[str, bytes] = {}
        self._runs = runs
        self._replies = replies
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def restore(self, states: dict[str, bytes]) -> None:
        """Continue with the states of an earlier owner."""
        self._states = states

    async def call(self, request: CallEntity) -> ShardResponse:
        """Run a turn. Its new state, its reply and its runs go into one write, which the caller awaits.

        Raises:
            RejectedError: nothing was changed.
            KeyConflictError: the request's key, or that of a run which it submits, belongs to another call.
        """
        kind = request.target.partition("/")[0]
        spec = self._shard.workplace.catalog.entities.get(kind)
        if spec is None or request.method not in spec.methods:
            raise UnavailableError(
                f"the worker that owns {request.target} lacks {kind}.{request.method}; start workers that"
                " declare it with app.entity"
            )
        digest = digest_of(request.method, request.arguments)
        lock = await self._acquire(request.target)
        try:
            self._shard.check()
            if (value := self._replies.find(request, digest)) is not None:
                return ShardResponse(value)
            turn = Turn(
                f"{request.target}/{request.operation}", self._shard.token, 1, request.target
            )
            outcome = await self._in_own_task(spec, request, turn)
            self._shard.check()
            if isinstance(outcome, Changed):  # A step must not record that as its outcome.
                raise UnavailableError(
                    f"the worker that owns {request.target} has other code: {outcome.difference}"
                )
            if isinstance(outcome, Failure):
                return ShardResponse(failure=outcome)
            has_changed = self._apply(request, turn, *outcome)
            # A turn that changed nothing needs no stored reply, because a retry can run it again.
            if has_changed or request.is_reply_pinned:
                self._replies.add(request, outcome[1], digest)
            return ShardResponse(outcome[1])
        finally:
            lock.release()

    async def _acquire(self, entity: str) -> asyncio.Lock:
        """Take an entity's lock within half of `operation_timeout`, which leaves the other half to the turn.

        Otherwise a long queue would begin each turn just before its deadline, and none would finish.
        """
        lock = self._locks.setdefault(entity, asyncio.Lock())
        try:
            async with time_limit(self._shard.workplace.config.operation_timeout / 2):
                await lock.acquire()
        except TimeoutError:
            raise OverloadedError(f"{entity} is busy with other calls; call it later") from None
        return lock

    async def _in_own_task(
        self, spec: EntitySpec, request: CallEntity, turn: Turn
    ) -> tuple[bytes, bytes] | Failure | Changed:
        """Run the method apart from its caller's context variables, which a remote caller would not have."""
        self._shard.add_busy(1)
        try:
            async with asyncio.TaskGroup() as group:
                task = group.create_task(self._run(spec, request, turn), context=Context())
        finally:
            turn.has_ended = True
            self._shard.add_busy(-1)
        if task.cancelled():
            self._shard.check()
            return Failure.of(
                RuntimeError(f"{request.method} awaited something that was cancelled")
            )
        return task.result()

    async def _run(
        self, spec: EntitySpec, request: CallEntity, turn: Turn
    ) -> tuple[bytes, bytes] | Failure | Changed:
        """Return the new state and the reply."""
        config, signature = self._shard.workplace.config, spec.methods[request.method]
        CURRENT.set(turn)
        limit, size = time_limit(config.operation_timeout / 2), config.payload_bytes_max
        try:
            before, unknown = self._states.get(request.target), UnknownFields()
            try:
                entity = spec.build(request.target.partition("/")[2], before, unknown)
                (_, *args), kwargs = signature.decode(request.arguments)
            except CodecError as error:
                return Changed(str(error))
            async with limit:
                result = await getattr(entity, request.method)(*args, **kwargs)
            reply = signature.result.encode(result, f"the result of {request.method}", size)
            return spec.state(entity, before, unknown, size), reply
        except (asyncio.CancelledError, KeyboardInterrupt):
            raise
        except BaseException as error:  # noqa: BLE001  # The root of the application's code.
            if limit.expired():
                text = f"{request.method} took over half of operation_timeout; mark it with @task"
                return Failure.of(TimeoutError(text))
            if isinstance(error, Exception):
                return Failure.of(error)
            return Failure.of(RuntimeError(f"{type(error).__name__}({message_of(error)})"))

    def _apply(self, request: CallEntity, turn: Turn, state: bytes, reply: bytes) -> bool:
        """Apply the effects of a turn, all or none; return whether it had any."""
        kept_bytes = len(state) + (len(reply) if request.is_reply_pinned else 0)
        if kept_bytes > len(self._states.get(turn.entity, b"")):
            self._shard.workplace.committer.check_space(is_step=request.is_step)
        new: dict[str, Submit] = {}
        for submit in (replace(one, is_step=request.is_step) for one in turn.submits):
            if self._runs.check_submit(submit) and new.setdefault(submit.target, submit) != submit:
                raise KeyConflictError(
                    f"one turn gave the key of {submit.target!r} to different calls"
                )
        for submit in new.values():
            self._runs.add(submit)
        if state == self._states.get(turn.entity):
            return bool(new)
        self._states[turn.entity] = state
        self._shard.put(key_of(ENTITY, turn.entity), state)
        return True
