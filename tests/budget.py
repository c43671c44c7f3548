"""Keeps the quick suite quick: a test over one processor second needs `@pytest.mark.slow`.

The count leaves out what depends on the order of tests: fixtures, garbage collection, and tests that import a
module first. Hypothesis tests are exempt, because they fill caches and draw their examples at random.
On a slow or busy machine the second is longer, by as much as a reference loop is slower.
"""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Generator
from typing import Final

import pytest

SECONDS_MAX: Final = 1.0

REFERENCE_SECONDS: Final = 0.02
"""Processor time of the reference loop on an idle, current machine."""


def slowdown() -> float:
    """Return how many times slower this machine is now than the reference, at least 1."""
    began_at = time.process_time()
    sum(len(str(number)) for number in range(200_000))
    return max(1.0, (time.process_time() - began_at) / REFERENCE_SECONDS)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Fail an unmarked test that exceeds the budget."""
    if any(map(item.get_closest_marker, ("slow", "smoke", "hypothesis"))) or sys.gettrace():
        return (yield)
    module_count, seconds = len(sys.modules), -time.process_time()

    def skip_collection(phase: str, _: object) -> None:
        nonlocal seconds
        seconds += time.process_time() * (1 if phase == "start" else -1)

    gc.callbacks.append(skip_collection)
    try:
        result = yield
    finally:
        gc.callbacks.remove(skip_collection)
    seconds += time.process_time()
    if (
        seconds > SECONDS_MAX
        and len(sys.modules) == module_count
        and seconds > SECONDS_MAX * slowdown()
    ):
        pytest.fail(
            f"{seconds:.1f} processor seconds, over {SECONDS_MAX:g}: shorten it, or add @pytest.mark.slow"
        )
    return result
