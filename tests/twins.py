"""Gives tests both sides of the twins of `cache.native`, whichever side this process has chosen.

* A test that takes the fixture `side` runs twice: `side.Entry` is the Python class, then the C class.
* A test that compares the sides uses `PYTHON` and `compiled()`.

Import the module that defines a twin first. The C side is skipped if it was not built (`./task compile`).
"""

from __future__ import annotations

import functools
import gc
import sys
from collections.abc import Callable
from typing import Any, Final

import pytest

from cache.native import choice

Side = Any  # Any: a namespace of the twins, whose types mypy cannot know.


class _References:
    def __getattr__(self, name: str) -> object:
        if name not in choice.REFERENCES:
            raise AttributeError(name)
        return choice.REFERENCES[name]


PYTHON: Final[Side] = _References()

_load: Final = functools.cache(choice.load)


def compiled() -> Side:
    """Return the C side, or skip the test."""
    return _load() or pytest.skip("the core is not compiled: ./task compile")


@pytest.fixture(params=["python", "compiled"], scope="session")
def side(request: pytest.FixtureRequest) -> Side:
    """Each side of the twins in turn."""
    return PYTHON if request.param == "python" else compiled()


def assert_no_leak(call: Callable[[], object], *watched: object, calls: int = 300) -> None:
    """Fail if `call` leaves memory blocks behind, or changes the reference counts of `watched`."""

    def measure() -> tuple[int, list[int]]:
        for _ in range(calls):
            call()
        gc.collect(0)
        # Python caches the temporary names with which C code looks up methods, up to 4,096 of them.
        getattr(sys, "_clear_internal_caches", sys._clear_type_cache)()
        return sys.getallocatedblocks(), [sys.getrefcount(one) for one in watched]

    blocks, references = measure()  # The first round fills caches and free lists.
    blocks_after, references_after = measure()
    assert references == references_after
    assert blocks_after - blocks < calls // 2, f"{blocks_after - blocks} blocks were added"
