"""`Shard`: one period of ownership, with the writes, timers and tasks that end with it."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine
from contextvars import Context
from dataclasses import dataclass, field
from random import Random
from typing import Any

import msgspec

from cache.clock import Clock
from cache.cluster.scope import Scope
from cache.durable.catalog import Catalog
from cache.durable.config import AppConfig
from cache.durable.owner.committer import Committer
from cache.durable.owner.gates import Gate
from cache.durable.owner.stalls import SoftGate
from cache.durable.owner.threads import Threads
from cache.durable.pacing import REPLAYED_STEPS_PER_TURN, LoopTurns
from cache.errors import CacheError, NotOwnerError


@dataclass(slots=True, kw_only=True)
class Workplace:
    """The parts of a member that all its shards use."""

    member: str
    config: AppConfig
    catalog: Catalog
    clock: Clock
    rng: Random
    scope: Scope
    committer: Committer
    threads: Threads
    bodies: Gate
    """Limits the runs that execute. A limit of 0 marks a member that is no worker, or that leaves."""
    suspects: Gate = field(default_factory=lambda: SoftGate(1))
    """Admits one of the runs that another crash would fail, so that such a crash fails only one."""
    spares: defaultdict[str, Gate] = field(default_factory=lambda: defaultdict(lambda: Gate(1)))
    """Admits, for each task, one step of a run that has no slot."""
    replays: Gate = field(default_factory=lambda: Gate(REPLAYED_STEPS_PER_TURN))
    """Has a unit for each recorded step that may be replayed in one turn of the event loop."""
    loop_turns: LoopTurns = field(default_factory=LoopTurns)
    unfinished: Counter[str] = field(default_factory=Counter)
    """Number of runs, by queue or else by task."""
    attention: asyncio.Event = field(default_factory=asyncio.Event)
    """Wakes the member when the owners change, a shard is lost, or a shard that should move is idle."""
    timer_context: Context = field(default_factory=Context)
    """An empty context, because a timer must not keep a request's variables alive."""

    @property
    def is_worker(self) -> bool:
        """Whether this member starts runs. One that leaves does not."""
        return self.bodies.limit > 0


class Shard:
    """Writes the records of one shard with one token."""

    def __init__(self, number: int, token: int, workplace: Workplace) -> None:
        self.token = token
        self.workplace = workplace
        self.should_move = False
        self._ownership = number, token
        self._is_lost = False
        self._busy_count = 0
        self._timers: dict[object, asyncio.TimerHandle] = {}

    @property
    def is_lost(self) -> bool:
        """Whether this member has stopped serving the shard."""
        return self._is_lost or self.workplace.committer.has_stopped

    @property
    def is_idle(self) -> bool:
        """Whether none of the application's code executes here."""
        return not self._busy_count

    def add_busy(self, count: int) -> None:
        """Add 1 when a body, turn or singleton starts to execute, and -1 when it stops."""
        self._busy_count += count
        if self.should_move and self.is_idle:
            self.workplace.attention.set()

    def check(self) -> None:
        """Raise `NotOwnerError` if the shard is lost."""
        if self.is_lost:
            raise NotOwnerError(f"shard {self._ownership[0]} has a new owner")

    def put(self, key: bytes, value: bytes | msgspec.Struct | None) -> int:
        """Add a change to the next write, unless the shard is lost; return its size. None deletes the key."""
        if isinstance(value, msgspec.Struct):
            value = msgspec.msgpack.encode(value)
        if not self._is_lost:
            self.workplace.committer.put(self._ownership, key, value)
        return len(value or b"")

    async def commit(self) -> None:
        """Return when all changes are durable, and the token has been confirmed after this call began.

        Raises:
            NotOwnerError: the shard is lost, and no change of this turn of the event loop was stored.
            IndeterminateError: the shard is lost, and changes may have been stored.
        """
        self.check()
        try:
            await self.workplace.committer.stored(self._ownership)
        except CacheError:
            self.lose()
            raise

    def lose(self) -> None:
        """Reject further writes, and cancel the timers. Changes that were added before are still written."""
        self._is_lost = True
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self.workplace.attention.set()

    def at(self, name: object, instant: float, callback: Callable[[], object]) -> None:
        """Call `callback` at the wall time `instant`, in place of an earlier timer with this `name`.

        Later jumps of the wall clock do not move the call.
        """
        self.cancel_timer(name)
        if not self._is_lost:
            delay, loop = instant - self.workplace.clock.wall(), asyncio.get_running_loop()
            context = self.workplace.timer_context
            self._timers[name] = loop.call_later(delay, self._fire, name, callback, context=context)

    def _fire(self, name: object, callback: Callable[[], object]) -> None:
        del self._timers[name]
        callback()

    def cancel_timer(self, name: object) -> None:
        """Cancel the timer `name`, if there is one."""
        if (timer := self._timers.pop(name, None)) is not None:
            timer.cancel()

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a task that inherits no context variable of the request that caused it."""
        return Context().run(self.workplace.scope.spawn, work, name=name)
