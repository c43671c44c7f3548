"""Sends commands to the owners of their buckets, and decides which of them are sent again.

A command is repeated only if the server has refused it, if it was never sent, or if it only reads. redis-py's
own cluster client is not used for this reason: its pipelines resend writes after a lost connection. It also
follows `ASK` for writes, whereas a script must wait until its key and its records are on one server.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from cache.backends.redis.clients import Async, Blocking, Client
from cache.backends.redis.failures import REDIRECTIONS, TRANSIENT, failure_of, kind_of
from cache.backends.redis.layout import KeyLayout
from cache.backends.redis.owners import Owners, Table, place_of
from cache.backends.redis.scripts import TEXTS
from cache.backends.redis.server import Command, Reply
from cache.backends.redis.target import RedisTarget, ServerAddress
from cache.errors import (
    CacheError,
    ClosedError,
    ConfigError,
    IndeterminateError,
    OperationTimeoutError,
    RejectedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.features.breaker import Breaker
from cache.features.drivers import sleep
from cache.runtime.outages import GRACE
from cache.runtime.retries import Backoff

Call = tuple[int, Command]
"""A bucket and a command for it."""

BACKOFF: Final = Backoff(first=0.01, longest=0.5)
PROMPT_ROUNDS: Final = 3
"""Rounds without a pause, which a redirection and a missing script may take on a healthy cluster."""
PROBE_MIN: Final = 1.0
"""Seconds that a probe may take at least. It is shorter than a call, so that it soon sees a failover."""


@dataclass(slots=True)
class _Routed:
    bucket: int
    command: Command
    is_read: bool
    outcome: Reply = None
    is_open: bool = True
    """Whether it is sent in the next round."""
    redirection: ServerAddress | None = None
    is_asking: bool = False
    needs_owners: bool = False
    """Whether the owners are checked before the next round."""
    has_missed: bool = False
    """Whether it has found no primary once. The second time is final, so that an outage fails fast."""


class RedisRouter:
    """Routes the commands of one cache, for one client. All routers of a cache share its breaker."""

    def __init__(
        self, client: Client, target: RedisTarget, layout: KeyLayout, breaker: Breaker
    ) -> None:
        self._client = client
        self._target = target
        self._layout = layout
        self._breaker = breaker
        self.owners = Owners(client, target, layout.slots)

    async def one(self, bucket: int, command: Command, *, is_read: bool = False) -> Reply:
        """Send one command and return its response.

        Raises:
            RejectedError: the command was not applied, or a read got no response.
            IndeterminateError: a write may have been applied.
            WrongTypeError, ConfigError, RemoteProtocolError: see `failures.py`.
        """
        (outcome,) = await self.outcomes([(bucket, command)], is_read=is_read)
        if isinstance(outcome, CacheError):
            raise outcome
        return outcome

    async def many(self, calls: Sequence[Call], *, is_read: bool = False) -> list[Reply]:
        """Send commands in one batch per server, and return their responses.

        Raises:
            IndeterminateError: some of the writes may have been applied.
            RejectedError: no write was applied.
        """
        outcomes = await self.outcomes(calls, is_read=is_read)
        errors = [each for each in outcomes if isinstance(each, CacheError)]
        if not errors:
            return outcomes
        others = [error for error in errors if not isinstance(error, RejectedError)]
        if is_read or others or len(errors) == len(outcomes):
            raise (others or errors)[0]
        raise IndeterminateError(
            f"{len(errors)} of {len(outcomes)} parts were not carried out: {errors[0]}"
        ) from errors[0]

    async def outcomes(self, calls: Sequence[Call], *, is_read: bool = False) -> list[Reply]:
        """Send commands and return a response or a `CacheError` for each."""
        began_at = time.monotonic()
        pending = requests = [_Routed(bucket, command, is_read) for bucket, command in calls]
        if self._breaker.parts:
            for request in requests:
                request.outcome = await self._breaker.refusal(self._part_of(request.bucket))
            pending = [request for request in requests if request.outcome is None]
        if pending:
            await self._finish(pending, began_at + self._target.operation_timeout)
        if self._has_waited(began_at):
            for request in pending:
                self._suspect(request.bucket, request.outcome)
        return [request.outcome for request in requests]

    async def _finish(self, pending: list[_Routed], deadline: float) -> None:
        """Give each request its outcome."""
        try:
            table, rounds = await self.owners.current(deadline), 0
        except CacheError as error:
            for request in pending:
                request.outcome = error
            return
        while True:
            grouped: dict[ServerAddress | None, list[_Routed]] = {}
            for request in pending:
                grouped.setdefault(request.redirection or table[request.bucket], []).append(request)
            # A blocking caller visits one server after another, and a silent one would take all the time.
            places = sorted(grouped, key=self.owners.rank)
            await self._client.gather(
                [self._send(each, grouped[each], deadline) for each in places]
            )
            pending, rounds = [request for request in pending if request.is_open], rounds + 1
            pause = BACKOFF.pause(rounds - PROMPT_ROUNDS + 1) if rounds >= PROMPT_ROUNDS else 0.0
            if not pending or time.monotonic() + pause >= deadline:
                return
            await sleep(pause)
            if any(request.needs_owners for request in pending):
                table = await self.owners.current(deadline, newer_than=table)

    async def fresh_owners(self) -> Table:
        """Return the owners as they are now. A command without a key gets no redirection."""
        if refusal := await self._breaker.refusal(str(self._target)):
            raise refusal
        began_at = time.monotonic()
        deadline = began_at + self._target.operation_timeout
        try:
            return await self.owners.current(deadline, newer_than=self.owners.table)
        except UnavailableError as error:
            if self._has_waited(began_at):
                self._suspect(0, error)
            raise

    def _part_of(self, bucket: int) -> str:
        """Return the name of a bucket's primary, or without one the name of all servers."""
        table = self.owners.table
        return str(self._target) if table is None else f"the primary {table[bucket] or 'of a slot'}"

    def _has_waited(self, began_at: float) -> bool:
        """Return whether a failure is worth remembering. A port that refuses says so at once."""
        return time.monotonic() - began_at >= min(GRACE, self._target.operation_timeout / 2)

    def _suspect(self, bucket: int, outcome: Reply) -> None:
        if isinstance(outcome, UnavailableError | OperationTimeoutError):
            part = self._part_of(bucket)
            self._breaker.suspect(part, outcome, partial(self._probe, part, bucket))

    async def _probe(self, part: str, bucket: int) -> CacheError | None:
        """Read from a bucket in the probes' thread. Only the async client takes a TLS context."""
        if self._target.own_trust is None:
            return await self._probe_with(Blocking(), part, bucket)
        return asyncio.run(self._probe_with(Async(), part, bucket))

    async def _probe_with(self, client: Client, part: str, bucket: int) -> CacheError | None:
        seconds = self._target.operation_timeout
        target = replace(self._target, operation_timeout=min(seconds, max(seconds / 4, PROBE_MIN)))
        router = RedisRouter(client, target, self._layout, self._breaker)
        router.owners.learn_from(self.owners)
        request = _Routed(bucket, ("GET", self._layout.bases[bucket]), is_read=True)
        if place := self.owners.table and self.owners.table[bucket]:
            router.owners.doubt(place)
        try:
            await router._finish([request], time.monotonic() + target.operation_timeout)
        finally:
            await router.owners.close()
        if isinstance(request.outcome, UnavailableError) and router._part_of(bucket) == part:
            return request.outcome
        if place:  # The bucket may have another primary now.
            self.owners.doubt(place)
        return None

    async def _send(
        self, place: ServerAddress | None, requests: list[_Routed], deadline: float
    ) -> None:
        if self.owners.is_closed:
            for request in requests:
                request.outcome, request.is_open = ClosedError("the cache was closed"), False
            return
        if place is None or time.monotonic() >= deadline:
            reason = "no server has this hash slot" if place is None else "no time was left"
            error = UnavailableError(f"{self._target}: {reason}; nothing sent")
            for request in requests:
                request.outcome, request.needs_owners = request.outcome or error, True
            return
        commands: list[Command] = []
        for request in requests:
            commands += [("ASKING",), request.command] if request.is_asking else [request.command]
        try:
            replies = iter(await self.owners.server(place).call(commands, deadline))
        except BaseException:
            # A caller whose own timeout is shorter would otherwise never leave a silent server.
            self.owners.doubt(place)
            raise
        for request in requests:
            if request.is_asking:
                next(replies)
            request.outcome = reply = next(replies)
            request.is_open = False
            if isinstance(reply, Exception):
                request.outcome = failure_of(reply, str(place))
                request.is_open = self._prepare_repetition(request, reply, place)

    def _prepare_repetition(self, request: _Routed, error: Exception, place: ServerAddress) -> bool:
        """Return whether a failed request may be sent again, and change it for that."""
        kind = "" if isinstance(error, CacheError) else kind_of(error)
        if kind == "NOSCRIPT" and request.command[0] == "EVALSHA":
            request.command = ("EVAL", TEXTS[str(request.command[1])], *request.command[2:])
            return True
        request.redirection, request.is_asking = None, False
        has_missed = kind == "READONLY" or isinstance(error, UnavailableError)
        is_unanswered = isinstance(error, IndeterminateError)
        request.needs_owners = has_missed or is_unanswered or kind in ("MOVED", "CLUSTERDOWN")
        if request.needs_owners:
            self.owners.doubt(place)
        if is_unanswered and request.is_read:
            request.outcome = UnavailableError(f"{error}: it was a read")
            return True
        if has_missed:
            is_first, request.has_missed = not request.has_missed, True
            return is_first
        if kind in REDIRECTIONS and not self._target.is_cluster:
            request.outcome = ConfigError(f"{place} is part of a cluster; use redis+cluster://")
            return False
        if kind == "MOVED" or (kind == "ASK" and request.is_read):
            try:
                host, _, port = str(error).rpartition(" ")[2].rpartition(":")
                request.redirection = place_of(host, int(port), place)
            except ValueError:
                request.outcome = RemoteProtocolError(f"{place} sent a malformed redirection")
                return False
            request.is_asking = kind == "ASK"
        return kind in TRANSIENT | REDIRECTIONS
