"""The steps that wait for other runs: a result, a call that is a run of its own, and `map`."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec

from cache.database.jobs.awaiting import Abandon, Await
from cache.database.jobs.requests import Submit
from cache.database.jobs.rows import Reported, RunEnding, Why, ending_name
from cache.database.jobs.values import Failure, digest_of
from cache.durable.worker.execution import Wait
from cache.durable.worker.step import Step
from cache.errors import TooLargeError

MAP_WINDOW: Final = 2000
"""Unfinished runs of one `map`. Other work then waits behind no more, and a cancellation stays short."""

MAP_PAGE: Final = 200
"""Runs that one transaction submits."""

CLEANUP_PAUSE: Final = 1.0
"""Seconds between two looks at the cancelled run of an earlier attempt."""

MakeSubmit = Callable[[bytes, str], Submit]
"""Builds a submission from its arguments and the place of its step."""

_ENDINGS: Final = msgspec.msgpack.Decoder(RunEnding)


async def await_result(run_id: str, step: Step) -> bytes | Failure:
    """Return the outcome of any run."""
    ending = await _await_one(step, ending_name(step.place, digest_of(run_id)), run_id)
    return Failure.of(ending.error()) if ending.result is None else ending.result


async def delegate(make: MakeSubmit, arguments: bytes, step: Step) -> bytes | Failure:
    """Make the call of a step in a run of its own, which ends if the step is cancelled or times out."""
    submit = make(arguments, step.place)
    step.record.run = step.record.run or submit.id
    return _outcome(await _await_one(step, ending_name(step.place, step.record.digest), submit))


async def _await_one(step: Step, name: str, target: Submit | str) -> RunEnding:
    execution = step.execution
    if not execution.mail.has(name):
        step.save()
        with _abandoning(step):
            await _request(step, {name: target})
            await execution.wait_for_mail(Wait(Why.RUN), name)
    execution.check()
    return _ENDINGS.decode(step.receive(name))


async def _request(step: Step, targets: dict[str, Submit | str]) -> None:
    execution = step.execution
    while not await execution.wait_for(execution.send(Await(*step.fence, targets))):
        await execution.pause(Why.RUN, execution.client.clock.wall() + CLEANUP_PAUSE)


async def map_calls(
    make: MakeSubmit, calls: Sequence[bytes], step: Step, *, keeps_failures: bool
) -> bytes | Failure:
    """Make each call in a run of its own; return all results, or the first failure after all have ended.

    The endings stay mail until the step succeeds. So a replay or a retry repeats only the calls without one.
    """
    execution, mail = step.execution, step.execution.mail
    names = [
        ending_name(f"{step.place}/{n}", digest_of(step.record.name, call))
        for n, call in enumerate(calls)
    ]
    left, open_names = deque(n for n, name in enumerate(names) if not mail.has(name)), set[str]()
    size_bytes = sum(len(mail.oldest(name).value) for name in names if mail.has(name))
    step.save()
    with _abandoning(step):
        while left or open_names:
            execution.report(Reported(len(names) - len(left) - len(open_names), len(names)))
            if left and len(open_names) + MAP_PAGE <= MAP_WINDOW:
                page: dict[str, Submit | str] = {
                    names[n]: make(calls[n], f"{step.place}/{n}")
                    for n in (left.popleft() for _ in range(min(MAP_PAGE, len(left))))
                }
                open_names.update(page)
                await _request(step, page)
            else:
                await execution.wait_for_mail(Wait(Why.RUN), None)
            arrived = {name for name in open_names if mail.has(name)}
            open_names -= arrived
            size_bytes += sum(len(mail.oldest(name).value) for name in arrived)
            step.check_fits(size_bytes)
    execution.check()
    step.check_fits(size_bytes)
    execution.report(Reported(len(names), len(names)))
    outcomes = [_outcome(_ENDINGS.decode(mail.oldest(name).value)) for name in names]
    failed = [
        n for n, one in enumerate(outcomes) if isinstance(one, Failure) and not keeps_failures
    ]
    for number in failed:
        step.receive(names[number])
    if failed:
        # A retry of the workflow must not repeat a call that forbids it.
        errors = [one for one in outcomes if isinstance(one, Failure)]
        return next((one for one in errors if one.is_final), errors[0])
    step.clears = True
    for name in names:
        mail.take(name)
    return msgspec.msgpack.encode(outcomes)


def _outcome(ending: RunEnding) -> bytes | Failure:
    """Return the outcome of a call as if it had been made in its workflow."""
    return (
        ending.result if ending.result is not None else ending.failure or Failure.of(ending.error())
    )


@contextmanager
def _abandoning(step: Step) -> Iterator[None]:
    try:
        yield
    except (asyncio.CancelledError, TooLargeError):
        execution = step.execution
        if not execution.has_ended:  # The replay of a halted execution still needs the runs.
            execution.send(Abandon(execution.run.seq, execution.run.token, f"{step.place}/"))
        raise
