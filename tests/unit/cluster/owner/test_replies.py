"""The owner waits for the responses of a batch."""

import asyncio
import inspect

import pytest

from cache.cluster.maps.messages import Value
from cache.cluster.owner.replies import outcomes


async def test_a_cancelled_batch_closes_the_responses_that_never_started() -> None:
    """Python would otherwise print a `RuntimeWarning` for them."""

    async def cancelled() -> Value:
        raise asyncio.CancelledError

    responses = [cancelled(), cancelled()]

    with pytest.raises(asyncio.CancelledError):
        await outcomes(responses)

    assert inspect.CORO_CLOSED == inspect.getcoroutinestate(responses[1])
