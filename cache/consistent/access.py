"""Connects the handles of consistent structures to their group.

`GroupAccess` sends the commands and queries of one structure. `GroupContext` tracks the session that all
structures of a node share in one group.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, Protocol, TypeVar

from cache.consistent.group import EVERY_SESSION, Group
from cache.consistent.state.commands import (
    BATCH_BYTES_MAX,
    COMMAND_BYTES_MAX,
    NAME_BYTES_MAX,
    VALUE_BYTES_MAX,
    AnyResponse,
    AppendRecords,
    Code,
    CommandFailure,
    CommandResponse,
    GroupCommand,
    GroupQuery,
    decode_response,
    encode,
)
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    ConfigError,
    LockTimeoutError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    SessionLostError,
    WrongTypeError,
)
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.retries import RetryPolicy
from cache.runtime.scope import Scope
from cache.values.encoder import ValueCodec
from cache.values.keys import INT64_MAX, INT64_MIN
from cache.values.serializers import Serializer

logger = GuardedLogger(__name__)

HOLD_MAX: Final = 10.0
"""Seconds that one long poll lasts. The query is then repeated, perhaps at another leader."""

RETRY_MIN: Final = 0.05
"""Seconds before the first retry."""

SETTLING: Final = RetryPolicy(errors=(CacheError,), first=RETRY_MIN, longest=5.0)
"""Repeats the command of `GroupContext.settle`."""

A = TypeVar("A", bound=CommandResponse)


class Losable(Protocol):
    """A resource that is lost together with its session."""

    session: int

    def lose(self) -> None:
        """Handle the loss of the session."""
        ...


class GroupContext:
    """Tracks this node's dependents of its session in one group, and notifies them when it is lost."""

    def __init__(self, group: Group, clock: Clock, scope: Scope) -> None:
        self.group = group
        self.clock = clock
        self.scope = scope
        self.generation = 0
        """Rises when another group replaces this one. Its session numbers begin again."""
        self._lost = 0
        self._owners = itertools.count(1)
        self._dependents: dict[Losable, None] = {}
        self._call_count = 0
        """Number of acquires and releases in progress."""
        group.on_session_lost(self._on_lost)

    def next_owner(self) -> int:
        """Return an owner number that no other acquire request of this node has."""
        return next(self._owners)

    def is_lost(self, session: int) -> bool:
        """Return whether `session` is known to be lost. Numbers rise, and a node has one at a time."""
        return session <= self._lost

    def depend(self, dependent: Losable) -> None:
        """Notify `dependent` when its session is lost; at once if it is lost already."""
        self._dependents[dependent] = None
        if self.is_lost(dependent.session):
            dependent.lose()

    def stop_notifying(self, dependent: Losable) -> None:
        """Stop notifying `dependent` of lost sessions."""
        self._dependents.pop(dependent, None)
        self._release_if_idle()

    @contextmanager
    def needing_session(self) -> Iterator[None]:
        """Keep the session alive during a `with` block."""
        self._call_count += 1
        try:
            yield
        finally:
            self._end_call()

    def _end_call(self) -> None:
        self._call_count -= 1
        self._release_if_idle()

    def _release_if_idle(self) -> None:
        if not self._call_count and not self._dependents:
            self.group.release_session(self)

    def settle(self, command: GroupCommand) -> None:
        """Retry `command` in the background until the group applies it or a session is lost.

        This releases or withdraws for a caller that is gone. Nothing else does that in an open session.
        The request belongs to the current session or an earlier one, so the next session loss removes it
        anyway, as does closing the node.
        """
        try:
            task = self.scope.spawn(
                self._settle(encode(command), self._lost), name="consistent.settle"
            )
        except RuntimeError:
            return  # The node and its session are closed. Do not hide the caller's own error.
        self._call_count += 1
        task.add_done_callback(lambda _: self._end_call())

    async def _settle(self, data: bytes, lost: int) -> None:
        async def attempt() -> None:
            if self._lost == lost:
                with suppress(SessionLostError, ClosedError):
                    await self.group.command(data)

        log = partial(logger.debug, "consistent.unsettled group=%s error=%s", self.group.name)
        await SETTLING.run(attempt, on_error=log)

    def _on_lost(self, session: int) -> None:
        self._lost = max(self._lost, session)
        for dependent in list(self._dependents):
            if session == EVERY_SESSION or self.is_lost(dependent.session):
                dependent.lose()
        if session == EVERY_SESSION:
            self._lost = 0
            self.generation += 1


class GroupAccess:
    """Encodes the values of one structure, sends its commands and queries, and raises their errors.

    Args:
        what: the kind of structure, for error messages.
    """

    def __init__(
        self, what: str, name: str, context: GroupContext, serializer: Serializer | None = None
    ) -> None:
        self.label = f"{what} {name!r}"
        self.name = check_name(what, name)
        self.context = context
        codec = ValueCodec(serializer, name)
        self.encode, self.decode = codec.encode, codec.decode

    @property
    def clock(self) -> Clock:
        """The node's clock."""
        return self.context.clock

    # -- requests --------------------------------------------------------------------------------

    async def apply(
        self, command: GroupCommand, kind: type[A], *, deadline: float | None = None
    ) -> A:
        """Apply `command`; return its response.

        Raises:
            RejectedError: the command was not applied.
            IndeterminateError: the command may be applied, now or later.
        """
        return self._checked(await self.send(command, deadline=deadline), kind)

    async def send(self, command: GroupCommand, *, deadline: float | None = None) -> AnyResponse:
        """Like `apply`, but return a `CommandFailure` instead of raising it."""
        data = encode(command)
        if len(data) > COMMAND_BYTES_MAX:
            is_batch = isinstance(command, AppendRecords) and len(command.values) > 1
            return CommandFailure(Code.TOO_LARGE, BATCH_BYTES_MAX if is_batch else VALUE_BYTES_MAX)
        return decode_response(await self.context.group.command(data, deadline=deadline))

    async def query(self, query: GroupQuery, kind: type[A], *, lease: bool = False) -> A:
        """Return the response to `query`, which reflects every write acknowledged before this call."""
        data = await self.context.group.query(encode(query), lease=lease)
        if data is None:
            raise RemoteProtocolError(f"{self.label}: the group returned no response to a query")
        return self._checked(decode_response(data), kind)

    async def await_response(
        self, query: GroupQuery, kind: type[A], wait: float, *, session: int = 0
    ) -> A | None:
        """Long-poll `query` until it has a response; return None after `wait` seconds.

        A rejected query (no leader, no quorum) is retried until then.

        Raises:
            RejectedError: the group was still unavailable at the deadline.
            SessionLostError: `session` was lost during the wait.
        """
        deadline, generation = self.clock.monotonic() + wait, self.context.generation
        while True:
            left = max(0.0, deadline - self.clock.monotonic())
            try:
                data = await self.context.group.query(encode(query), wait=min(left, HOLD_MAX))
            except RejectedError:
                self.require_session(session, generation)
                if self.clock.monotonic() + RETRY_MIN >= deadline:
                    raise
                await asyncio.sleep(RETRY_MIN)
                continue
            # The next group may give the number of a lost session to another node.
            self.require_session(session, generation)
            if data is not None:
                return self._checked(decode_response(data), kind)
            if self.clock.monotonic() >= deadline:
                return None

    def require_session(self, session: int, generation: int) -> None:
        """Raise `SessionLostError` if `session` of that `GroupContext.generation` is lost."""
        if session and (self.context.is_lost(session) or generation != self.context.generation):
            raise SessionLostError(f"{self.label}: session {session} ended while it waited")

    async def poll(self, query: GroupQuery, kind: type[A]) -> A | None:
        """Long-poll `query` once; return its response, or None after `HOLD_MAX` seconds.

        Raises:
            RejectedError: the group is unavailable.
        """
        data = await self.context.group.query(encode(query), wait=HOLD_MAX, is_watch=True)
        return None if data is None else self._checked(decode_response(data), kind)

    def _checked(self, response: AnyResponse, kind: type[A]) -> A:
        if isinstance(response, CommandFailure):
            raise error_of(self.label, response)
        if not isinstance(response, kind):
            raise RemoteProtocolError(
                f"{self.label}: unexpected response {type(response).__name__}"
            )
        return response


def error_of(label: str, failure: CommandFailure) -> CacheError:
    """Return the exception for a rejected command or query."""
    limit = failure.limit
    match failure.code:
        case Code.NAME:
            return ConfigError(f"{label}: a name has 1 to {limit} bytes")
        case Code.TOO_LARGE:
            return CodecError(f"{label}: a key, value or batch is over its limit of {limit}")
        case Code.FULL:
            return OverloadedError(
                f"{label}: its group is full ({limit} bytes); destroy what is not needed, keep "
                "shorter logs, or set ConsistentConfig.groups higher in a new cluster"
            )
        case Code.RANGE:
            return WrongTypeError(f"{label}: a number is out of range; the limit is {limit}")
        case Code.NO_SESSION:
            return SessionLostError(f"{label}: this needs a session, and there is none")
        case Code.HELD:
            return LockTimeoutError(f"{label}: others hold it")
        case Code.WAITERS:
            return OverloadedError(f"{label}: it already has {limit} waiters")
        case Code.MISMATCH:
            return ConfigError(
                f"{label}: it is in use with {limit}; all users must pass the same number"
            )
        case Code.WITHDRAWN | Code.CLAIMED:
            return RejectedError(
                f"{label}: this acquire request is a duplicate or was withdrawn; retry"
            )
        case _:
            return RejectedError(
                f"{label}: the group did not understand the command (code {failure.code}); do all "
                "members run this version?"
            )


def check_name(what: str, name: str) -> bytes:
    """Return `name` as UTF-8.

    Raises:
        ConfigError: the name is not text, is empty or too long, or begins with NUL.
    """
    try:
        encoded = name.encode()
    except (AttributeError, UnicodeEncodeError):
        encoded = b""
    if not 1 <= len(encoded) <= NAME_BYTES_MAX or encoded[0] == 0:
        raise ConfigError(
            f"{what} name {str(name)[:80]!r}: must be text of 1 to {NAME_BYTES_MAX} bytes that does not "
            "begin with NUL"
        )
    return encoded


def check_integer(name: str, number: int) -> int:
    """Return `number` if it is valid. `name` is the argument's name in the error message.

    Raises:
        ConfigError: the number is not an `int` of 64 bits.
    """
    if type(number) is not int or not INT64_MIN <= number <= INT64_MAX:
        raise ConfigError(f"{name}={number!r}: must be a whole number of 64 bits")
    return number
