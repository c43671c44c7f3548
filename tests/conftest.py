"""Shared test set-up: Hypothesis settings, markers that depend on a test's folder, and slices.

Tests create their own nodes, clocks and networks.
"""

from __future__ import annotations

import gc
import logging
import os
import re
import shutil
import signal
import sys
import zlib
from collections import defaultdict

import pytest
from hypothesis import settings

from tests.support.redis_servers import redis_servers  # noqa: F401  # a fixture for all tests

QUICK = re.compile(r"tests/unit/|tests/integration/(campaigns|contract|docs|releases)/")
"""These tests mark the slow ones among them. The others are slow, but see `_is_slow`."""

BASICS = re.compile(r"tests/integration/cluster/test_(formation|replication|crash|leave|join)\.py")
"""The basic life of a cluster, which every slice has in full."""

MEMBERS = re.compile(
    r"tests/unit/cluster/(?!consistent|storage)"  # One host uses these two, too.
    r"|tests/unit/durable/test_(task_)?cluster\.py"
    r"|tests/integration/(cluster|consensus|discovery|faults|monitoring)/"
    r"|tests/integration/(deploy/test_deploy|durable/test_example)\.py"
)
"""The other tests of members. A slice has a share of each file."""

# No deadline: machines that share their cores with others would fail at random. In CI the examples
# are the same each time; a failing one prints the decorator that replays it.
EXAMPLES = int(os.environ.get("HYPOTHESIS_EXAMPLES", "100"))
settings.register_profile("default", deadline=None, print_blob=True, max_examples=EXAMPLES)
settings.register_profile("ci", settings.get_profile("default"), derandomize=True)
settings.load_profile("ci" if os.environ.get("CI") else "default")

# Without compiled files, each of the hundreds of processes that tests start would compile the package.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# A shell ignores SIGINT in its background jobs, but some tests interrupt themselves or their children.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def _logging_is_enabled() -> None:
    """Undo `logging.disable` of a campaign that ran in this process before."""
    logging.disable(logging.NOTSET)


def pytest_addoption(parser):
    parser.addoption("--share", type=int, default=1, help="cut the costly tests into N slices")
    parser.addoption("--slice", type=int, default=0, help="which of the N slices to run")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Mark the tests by their folder, let `-m` and `-k` select, and slice what remains."""
    no_redis = pytest.mark.skip(reason="no redis-server on PATH")
    redis_is_missing = shutil.which("redis-server") is None
    for item in items:
        if _is_slow(item):
            item.add_marker(pytest.mark.slow)
        if redis_is_missing and item.get_closest_marker("redis"):
            item.add_marker(no_redis)
    yield
    if (share := config.getoption("share")) > 1:
        kept = _slice(items, share, config.getoption("slice"))
        config.hook.pytest_deselected(items=[item for item in items if item not in kept])
        items[:] = [item for item in items if item in kept]


def _is_slow(item):
    if BASICS.match(item.nodeid) and item.get_closest_marker("sim"):
        return False
    return not QUICK.match(item.nodeid) and not item.get_closest_marker("smoke")


def _slice(items, share, number):
    """Return one in `share` of each group of tests, and at least one. Their names decide which."""
    groups = defaultdict(list)
    for item in sorted(items, key=lambda item: zlib.crc32(item.nodeid.encode())):
        if not item.get_closest_marker("long"):
            groups[_group(item)].append(item)
    return {item for group in groups.values() for item in group[number % len(group) :: share]}


def _group(item):
    """Return the key that a test shares with the tests that may stand in for it."""
    if BASICS.match(item.nodeid):
        return item
    if MEMBERS.match(item.nodeid):
        return item.path
    if item.get_closest_marker("slow") or item.get_closest_marker("sliced"):
        return item.path, item.originalname
    return item


def pytest_collection_finish() -> None:
    """Exempt the modules and the collected tests from garbage collection, which would scan them often.

    Rarer collections also speed up the simulations.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000)
