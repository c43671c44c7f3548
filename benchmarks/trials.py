"""The loops that make calls for one round, time them, and check their results."""

from __future__ import annotations

import asyncio
import functools
import inspect
import itertools
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Any, NamedTuple, TypeVar

import uvloop

T = TypeVar("T")

STRETCH = 50e-6
"""Of faster calls than this, only one in a stretch is timed alone, so that the clock costs little."""
WARM_UP = 0.2
"""The seconds for up to 100 calls before the first round."""


class Round(NamedTuple):
    """What one caller did in one round."""

    calls: int
    began: float
    ended: float
    latencies: Sequence[float]

    @staticmethod
    def merge(rounds: Iterable[Round]) -> Round:
        """Return what several callers did together."""
        calls, began, ended, latencies = zip(*rounds, strict=True)
        return Round(sum(calls), min(began), max(ended), [*itertools.chain(*latencies)])


class Trial:
    """What a side does in its rounds. The first round warms up, and checks every result."""

    workers = 1
    """The processes that run it at once. They are forked after the set-up."""

    def enter(self, worker: int) -> None:
        """Begin in the process with this number."""

    def prepare(self) -> None:
        """Restore the input before a round. This is not measured."""

    def run(self, seconds: float, *, is_first: bool) -> Round:
        """Work for about that long, and raise if a result is wrong."""
        raise NotImplementedError


@dataclass
class Calls(Trial):
    """Blocking calls with one argument each, one after the other."""

    call: Callable[[Any], Any]
    arguments: Iterable[Any]
    """A sequence is repeated."""
    check: Callable[[Any, Any], Any]
    """Whether an argument has had the right result. Later rounds check their last call."""
    workers: int = 1
    before: Callable[[], object] | None = None
    calls_max: float = math.inf
    """The calls for which `before` prepares."""
    _untimed: int = 0

    def enter(self, worker: int) -> None:
        """Give each worker its own place in the arguments."""
        if isinstance(self.arguments, Sequence):
            self.arguments = itertools.cycle(self.arguments)
        self.arguments = iter(self.arguments)
        for _ in range(worker * 601):
            next(self.arguments)
        # A process opens its files and connections lazily, which a short round might not finish.
        until = perf_counter() + WARM_UP
        for _ in range(100 * (self.before is None)):
            wait(self.call(next(self.arguments)))
            if perf_counter() > until:
                break

    def prepare(self) -> None:
        """Call `before`."""
        if self.before:
            self.before()

    def run(self, seconds: float, *, is_first: bool) -> Round:
        """Make calls."""
        call, arguments, untimed, latencies = self.call, self.arguments, self._untimed, []
        began = ended = perf_counter()
        while ended < began + seconds and len(latencies) < self.calls_max:
            if untimed:
                for argument in itertools.islice(arguments, untimed):
                    call(argument)
            argument, called = next(arguments), perf_counter()
            result = call(argument)
            latencies.append((ended := perf_counter()) - called)
            if is_first:
                require(self.check(argument, result), argument, result)
        require(is_first or self.check(argument, result), argument, result)
        return self._finish(Round(len(latencies) * (untimed + 1), began, ended, latencies))

    def _finish(self, done: Round) -> Round:
        if self.calls_max == math.inf:
            self._untimed = int(STRETCH * len(done.latencies) / sum(done.latencies) / 2)
        return done


@dataclass
class AsyncCalls(Calls):
    """Awaited calls on uvloop. `check` may return an awaitable."""

    in_flight: int = 1

    def run(self, seconds: float, *, is_first: bool) -> Round:
        """Make calls in `in_flight` tasks."""

        async def together(until: float) -> list[Round]:
            tasks = [self._run(until, is_first=is_first) for _ in range(self.in_flight)]
            return await asyncio.gather(*tasks)

        return self._finish(Round.merge(wait(together(perf_counter() + seconds))))

    async def _run(self, until: float, *, is_first: bool) -> Round:
        call, arguments, untimed, latencies = self.call, self.arguments, self._untimed, []
        began = ended = perf_counter()
        while ended < until or not latencies:
            if untimed:
                for argument in itertools.islice(arguments, untimed):
                    await call(argument)
            argument, called = next(arguments), perf_counter()
            result = await call(argument)
            latencies.append((ended := perf_counter()) - called)
            if is_first or (ended >= until and self.in_flight == 1):
                verdict = self.check(argument, result)
                require(await _settled(verdict), argument, result)
        return Round(len(latencies) * (untimed + 1), began, ended, latencies)


def require(is_right: object, argument: object, result: object) -> None:
    if not is_right:
        raise AssertionError(f"wrong result for {argument!r:.80}: {result!r:.200}")


def wait(result: Awaitable[T] | T) -> T:
    """Return the result of a blocking or an async call. All async calls of a process share one loop."""
    return _loop().run_until_complete(_settled(result)) if inspect.isawaitable(result) else result


async def _settled(result: Awaitable[T] | T) -> T:
    return await result if inspect.isawaitable(result) else result


@functools.cache
def _loop() -> asyncio.AbstractEventLoop:
    loop = uvloop.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop
