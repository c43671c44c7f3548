"""A burst of calls starts in order, over several iterations of the event loop."""

from __future__ import annotations

import asyncio

from cache.cluster.routing.pacing import RELEASED_EXTRA, RESET_MIN, UNPACED_MAX, Pacer


def call(pacer: Pacer, count: int) -> list[asyncio.Future[None]]:
    """Make `count` calls, and return the turns of those that must wait."""
    return [pacer.wait() for _ in range(count) if pacer.must_wait()]


async def test_steady_calls_never_wait() -> None:
    pacer = Pacer()

    for _ in range(10):
        assert [] == call(pacer, RESET_MIN)
        await asyncio.sleep(0)


async def test_a_burst_continues_in_order_and_in_small_groups() -> None:
    pacer, order = Pacer(), list[int]()
    turns = call(pacer, 3 * UNPACED_MAX)
    for place, turn in enumerate(turns):
        turn.add_done_callback(lambda _, place=place: order.append(place))  # type: ignore[misc]  # a default

    await turns[RESET_MIN + RELEASED_EXTRA]

    assert sum(turn.done() for turn in turns) <= RESET_MIN + 3 * RELEASED_EXTRA
    await turns[-1]
    assert list(range(2 * UNPACED_MAX)) == order


async def test_a_retry_overtakes_the_waiting_first_attempts() -> None:
    pacer = Pacer()
    turns = call(pacer, 3 * UNPACED_MAX)

    assert pacer.must_wait()
    await pacer.wait(is_retry=True)

    assert not turns[-1].done()


async def test_cancelled_calls_hold_up_no_others() -> None:
    pacer = Pacer()
    *cancelled, last = call(pacer, 2 * UNPACED_MAX)
    for turn in cancelled:
        turn.cancel()

    await last


async def test_the_queue_empties_although_new_calls_keep_arriving() -> None:
    pacer = Pacer()
    call(pacer, 2 * UNPACED_MAX)
    waiting_counts = []

    for _ in range(2 * UNPACED_MAX // RELEASED_EXTRA):
        waiting_counts.append(len(call(pacer, 4 * RELEASED_EXTRA)))
        await asyncio.sleep(0)

    assert (4 * RELEASED_EXTRA, 0) == (waiting_counts[0], waiting_counts[-1])


async def test_a_task_that_writes_without_a_pause_waits_once_for_many_calls() -> None:
    pacer, wait_count = Pacer(), 0

    for _ in range(10 * (UNPACED_MAX + 1)):
        if pacer.must_wait():
            wait_count += 1
            await pacer.wait()

    assert 10 == wait_count


async def test_waiting_retries_hold_up_no_first_attempt() -> None:
    pacer = Pacer()
    turns = call(pacer, 2 * UNPACED_MAX)
    retries = [pacer.wait(is_retry=True) for _ in range(10 * UNPACED_MAX) if pacer.must_wait()]

    await turns[-1]

    assert not retries[-1].done()
