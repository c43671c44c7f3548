"""Shared test set-up: Hypothesis settings, and markers that depend on a test's file.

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
from pathlib import Path

import pytest
from hypothesis import settings

from tests.support.redis_servers import redis_servers  # noqa: F401  # a fixture for all tests

INTEGRATION = Path(__file__).parent / "integration"
QUICK = {
    INTEGRATION / name
    for name in ("campaigns", "contract", "contract/features", "docs", "releases")
}
"""These folders mark their slow tests themselves."""

SLICED = re.compile(
    r"tests/unit/cluster/(?!consistent|monitoring|storage)"  # One host uses these three, too.
    r"|tests/integration/(consensus|discovery|faults|monitoring)/"
    r"|tests/integration/cluster/(?!test_(formation|replication|crash|leave|join)\.py)"
)
"""The tests that `--share` thins out: those of members, apart from the basic life of a cluster."""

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


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that choose a slice."""
    parser.addoption("--share", type=int, default=1, help="run one in N of the tests of members")
    parser.addoption("--slice", type=int, default=0, help="which of the N slices to run")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark tests by their folder, and skip Redis tests if redis-server is missing."""
    _keep_slice(config, items)
    no_redis = pytest.mark.skip(reason="no redis-server on PATH")
    redis_is_missing = shutil.which("redis-server") is None
    for item in items:
        if INTEGRATION in item.path.parents and item.path.parent not in QUICK:
            if not item.get_closest_marker("sim") and not item.get_closest_marker("smoke"):
                item.add_marker(pytest.mark.slow)
        if redis_is_missing and item.get_closest_marker("redis") is not None:
            item.add_marker(no_redis)


def _keep_slice(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests of the other slices. Only its name decides to which slice a test belongs."""
    share, chosen = config.getoption("share"), config.getoption("slice")
    others = {
        item
        for item in items
        if SLICED.match(item.nodeid) and (zlib.crc32(item.nodeid.encode()) - chosen) % share
    }
    config.hook.pytest_deselected(items=list(others))
    items[:] = [item for item in items if item not in others]


def pytest_collection_finish() -> None:
    """Exempt the modules and the collected tests from garbage collection, which would scan them often.

    Rarer collections also speed up the simulations.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000)
