"""Runs one method of an entity in the calling process, under the entity's lock in the database."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from typing import Final, TypeVar

from cache.database.client import DatabaseClient
from cache.database.jobs.errors import TurnLostError
from cache.database.jobs.requests import receipt_of
from cache.database.jobs.turns import (
    PLACE_LEASE,
    BeginTurn,
    DropTurn,
    EndTurn,
    Repeated,
    TurnGranted,
)
from cache.database.jobs.values import Failure, digest_of, message_of, without_shapes
from cache.durable.catalog import EntitySpec
from cache.durable.context import Carried
from cache.durable.frames import CURRENT, Turn
from cache.durable.session import Session
from cache.errors import CodecError, OperationTimeoutError, UnavailableError
from cache.runtime.asyncio_cleanup import time_limit, time_limit_at
from cache.values.codec import encode_value
from cache.values.shapes import UnknownFields

T = TypeVar("T")

LEASE_SHARE: Final = 0.6
"""The part of `operation_timeout` for which a lock lasts. A method may take half of it."""


@dataclass(frozen=True, slots=True)
class EntityCall:
    """One call of an entity. Without a `method`, it deletes the entity."""

    spec: EntitySpec
    entity: str
    method: str | None
    arguments: bytes
    operation: str
    """Its key, or else a random id."""
    is_keyed: bool
    keep: float
    """Seconds for which a repetition gets the same result."""


async def take_turn(
    session: Session,
    call: EntityCall,
    finish: Callable[[EndTurn], Awaitable[T]],
    patience: float | None,
) -> T | bytes | Failure:
    """Return the outcome of a call, or the result of `finish` if that has to store something.

    Raises:
        OperationTimeoutError: the turn has not begun within `patience` seconds.
        UnavailableError: this code cannot read the state.
        KeyConflictError: the key belongs to another call.
    """
    client = session.running()
    lock = session.locks.setdefault((client, call.entity), asyncio.Lock())
    deadline = None if patience is None else client.loop.time() + patience
    try:
        async with time_limit_at(deadline):
            await lock.acquire()
    except TimeoutError:
        raise _late(call) from None
    try:
        while True:
            grant = await _begin(client, call, deadline)
            if isinstance(grant, Repeated):
                return grant.result
            with suppress(TurnLostError):  # Nothing was stored, so the method runs again.
                return await _turn(client, session.carried, call, grant, finish)
    finally:
        lock.release()


def _late(call: EntityCall) -> OperationTimeoutError:
    return OperationTimeoutError(
        f"{call.entity} stayed busy, or its database out of reach, for operation_timeout; call it later"
    )


def _identity(call: EntityCall) -> tuple[str, str]:
    """Return the id and the digest of a call's receipt; see `find_receipt`."""
    forms = dict.fromkeys((call.arguments, without_shapes(call.arguments)))
    digest = " ".join(f"{digest_of(call.method, one):x}" for one in forms)
    return receipt_of(call.entity, call.operation), digest


async def _begin(
    client: DatabaseClient, call: EntityCall, deadline: float | None
) -> TurnGranted | Repeated:
    """Wait for the turn. An outage raises the database's own error, which names its cause."""
    lease = LEASE_SHARE * client.config.operation_timeout
    while True:
        count = client.bell.count
        if grant := await client.call(BeginTurn(call.entity, client.name, lease, *_identity(call))):
            return grant
        left = PLACE_LEASE if deadline is None else deadline - client.loop.time()
        if left <= 0:
            raise _late(call)
        await client.listen()
        await client.bell.wait(count, min(max(left, 0.001), PLACE_LEASE / 4))


async def _turn(
    client: DatabaseClient,
    carried: Carried,
    call: EntityCall,
    grant: TurnGranted,
    finish: Callable[[EndTurn], Awaitable[T]],
) -> T | bytes | Failure:
    turn = Turn(f"{call.entity}/{call.operation}", grant.token, 1, entity=call.entity)
    drop = DropTurn(call.entity, grant.token)
    try:
        outcome = await _in_own_task(
            client, call, turn, grant.state, carried.context(carried.values())
        )
        if not isinstance(outcome, Failure):
            state, result = outcome
            changed = None if state == grant.state else state
            if changed is not None or turn.submits or call.is_keyed:
                end = EndTurn(
                    call.entity,
                    grant.token,
                    *_identity(call),
                    call.keep,
                    result,
                    changed,
                    turn.submits,
                )
                return await finish(end)
    except BaseException:
        client.insist(drop)
        raise
    if not await client.call(drop):
        raise TurnLostError(call.entity)
    return outcome if isinstance(outcome, Failure) else outcome[1]


async def _in_own_task(
    client: DatabaseClient, call: EntityCall, turn: Turn, before: bytes | None, context: Context
) -> tuple[bytes, bytes] | Failure:
    """Run the method in a context of its own; return the new state and the result."""
    if call.method is None:
        return b"", encode_value(before is not None)
    unknown = UnknownFields()
    try:
        entity = call.spec.build(call.entity.partition("/")[2], before, unknown)
    except CodecError as error:
        raise UnavailableError(
            f"this code cannot read the state of {call.entity}: {error}"
        ) from error
    try:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(
                _run(client, call, turn, entity, before, unknown), context=context
            )
    finally:
        turn.has_ended = True
    if task.cancelled():
        return Failure.of(RuntimeError(f"{call.method} awaited something that was cancelled"))
    return task.result()


async def _run(
    client: DatabaseClient,
    call: EntityCall,
    turn: Turn,
    entity: object,
    before: bytes | None,
    unknown: UnknownFields,
) -> tuple[bytes, bytes] | Failure:
    assert call.method is not None
    config, signature = client.config, call.spec.methods[call.method]
    CURRENT.set(turn)
    limit, size = time_limit(config.operation_timeout / 2), config.payload_bytes_max
    try:
        (_, *args), kwargs = signature.decode(call.arguments)
        async with limit:
            result = await getattr(entity, call.method)(*args, **kwargs)
        await turn.require_awaited(call.method)
        reply = signature.result.encode(result, f"the result of {call.method}", size)
        return call.spec.state(entity, before, unknown, size), reply
    except (asyncio.CancelledError, KeyboardInterrupt):
        raise
    except BaseException as error:  # noqa: BLE001  # The root of the application's code.
        if limit.expired():
            text = f"{call.method} took over half of operation_timeout; mark it with @task"
            return Failure.of(TimeoutError(text))
        if isinstance(error, Exception):
            return Failure.of(error)
        return Failure.of(RuntimeError(f"{type(error).__name__}({message_of(error)})"))
