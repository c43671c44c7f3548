"""The caller's side of errands. A member keeps no record of one, so a write is never sent after a doubt."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from cache.cluster.client.backend import ClusterBackend
from cache.cluster.client.forwarded_messages import (
    EditRows,
    Execute,
    Executed,
    LoadRows,
    Outcomes,
    Row,
)
from cache.cluster.ids import Address
from cache.cluster.net.messages import WireError, encode_message, exact_decoder
from cache.cluster.replication.operations import decode_result
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    OperationTimeoutError,
    OverloadedError,
    ProcessorError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.features.entries.operations import DropEntry
from cache.features.loads.results import Result
from cache.store.addresses import At
from cache.store.operation import Operation, R
from cache.values.codec import decode_value, encode_value
from cache.values.entries import ABSENT
from cache.values.remote_errors import unpack_error

GRACE: Final = 1.0
"""Seconds beyond the timeout in which the member's own error can arrive."""

_row = exact_decoder(Row, "a row")
_executed = exact_decoder(Executed, "the result of a processor")


class RemoteDatabase:
    """The `Source` of a map whose store only members have."""

    def __init__(self, backend: ClusterBackend, name: str) -> None:
        self._backend = backend
        self._name = name

    @property
    def reads(self) -> bool:
        """Whether a miss loads the key."""
        routes = self._backend.routes
        return routes is not None and self._name in routes.stores and routes.stores[self._name][0]

    async def load(self, at: At, *, awaits_deletes: bool = False) -> Result:
        """Return a key's row."""
        return (await self._load([at], awaits_deletes=awaits_deletes))[at]

    async def load_many(self, places: Sequence[At]) -> dict[At, Result]:
        """Return the rows of keys."""
        return await self._load(places, awaits_deletes=False) if places else {}

    async def _load(self, places: Sequence[At], *, awaits_deletes: bool) -> dict[At, Result]:
        request = LoadRows(self._name, [at[1] for at in places], awaits_deletes)
        outcomes = await _ask(self._backend, request, places[0], len(places))
        rows = (_row(_checked(one)) for one in outcomes)
        return {
            at: Result(ABSENT, value, ttl, tags)
            for at, (value, ttl, tags) in zip(places, rows, strict=True)
        }

    async def edit_one(self, operation: Operation[R]) -> R:
        """Run an edit."""
        (outcome,) = await self.edit([operation])
        if isinstance(outcome, CacheError):
            raise outcome
        return outcome  # type: ignore[no-any-return]

    async def edit(self, edits: Sequence[Operation[Any]]) -> list[Any]:  # Any: results or errors
        """Run edits of distinct keys, and return the result or the error of each."""
        request = EditRows(self._name, [encode_message(edit) for edit in edits])
        try:
            outcomes = await _ask(self._backend, request, edits[0].at, len(edits))
        finally:
            self._backend.near.note_writes(edits)
        return [
            one if isinstance(one, CacheError) else decode_result(edit, one)
            for edit, one in zip(edits, outcomes, strict=True)
        ]


async def execute(
    backend: ClusterBackend, at: At, function: str, arguments: Sequence[object], ttl: float | None
) -> object:
    """Have the owner of a key run a processor."""
    request = Execute(at[0], at[1], function, encode_value(list(arguments)), ttl)
    try:
        (outcome,) = await _ask(backend, request, at, 1)
    finally:
        backend.near.note_writes([DropEntry(at)])
    result, has_raised = _executed(_checked(outcome))
    if has_raised:
        raise unpack_error(result, ProcessorError, f"processor {function!r}")
    return decode_value(result)


def _checked(outcome: bytes | CacheError) -> bytes:
    if isinstance(outcome, CacheError):
        raise outcome
    return outcome


async def _ask(
    backend: ClusterBackend, request: EditRows | LoadRows | Execute, at: At, count: int
) -> list[bytes | CacheError]:
    """Send an errand until a member has taken it."""
    lines, began_at = await backend.lines(), backend.monotonic()
    error: CacheError | None = None
    if backend.breaker.parts and (refusal := await backend.refusal(at)):
        raise refusal
    while True:
        if (address := _runner_of(backend, request, at, prefers_owner=error is None)) is not None:
            seconds = began_at + backend.timeout + GRACE - backend.monotonic()
            reply = await lines.call(address, request, seconds)
            if isinstance(reply, Outcomes) and len(reply.outcomes) == count:
                return [
                    one.error() if isinstance(one, WireError) else one for one in reply.outcomes
                ]
            if not isinstance(reply, CacheError):
                raise RemoteProtocolError(f"{type(reply).__name__} is no response to this errand")
            may_repeat = isinstance(request, LoadRows) and isinstance(reply, IndeterminateError)
            if not (
                may_repeat or isinstance(reply, (UnavailableError, OverloadedError, ClosedError))
            ):
                if isinstance(reply, OperationTimeoutError):
                    backend.suspect(at, reply)
                raise reply
            error = reply
        if not await backend.pause(lines, None, began_at):
            raise backend.gave_up(error, at)


def _runner_of(
    backend: ClusterBackend, request: EditRows | LoadRows | Execute, at: At, *, prefers_owner: bool
) -> Address | None:
    """Return the key's owner, or another member with the store if the owner lacks it or has failed."""
    owner, routes = backend.owner_of(at), backend.routes
    if routes is None or isinstance(request, Execute) or request.map not in routes.stores:
        return owner
    able = [routes.members[one] for one in routes.stores[request.map][1] if one in routes.members]
    return owner if (prefers_owner and owner in able) or not able else backend.random.choice(able)
