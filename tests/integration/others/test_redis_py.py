"""redis-py's own suite runs against the Redis port of a host, and against a redis-server."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

import cache
from tests.integration.others.suites import Outcomes, run_pytest, source
from tests.support.redis_servers import RedisServers

VERSION: Final = "8.2.1"
FILES: Final = ("commands", "encoding", "lock", "pipeline", "pubsub", "scripting")

UNCLAIMED: Final = (
    "slowlog",
    "ssubscribe",
)
"""Tests of unclaimed commands that fail before the plugin `claimed_commands` can skip them."""

INVENTORIES: Final = ("test_command_list",)
"""Tests that fail on the port, because they demand over 300 commands."""

RECONFIGURING: Final = ("test_auth", "test_config_set", "test_config_set_multi_params")
"""Tests that fail on the port, because `CONFIG SET` changes no setting."""

TIMED: Final = (
    # These read a time to live, and allow two seconds or less to pass.
    "test_extend_lock",
    "test_extend_lock_float",
    "test_extend_lock_replace_ttl",
    "test_getex",
    "test_pexpire_timedelta_is_exact",
    "test_psetex",
    "test_psetex_timedelta",
    "test_psetex_timedelta_is_exact",
    "test_reacquire_lock",
    "test_set_px_timedelta",
    "test_timeout",
    # These limit the duration of a call.
    "test_get_message_timeout_is_respected",
    "test_get_message_timeout_zero_returns_immediately",
    "test_parse_response_timeout_propagation",
    # These connect with a socket timeout below one second.
    "test_get_message_block_indefinitely_past_socket_timeout",
    "test_listen_blocks_longer_than_socket_timeout",
    "test_parse_response_block_true_blocks_past_socket_timeout",
)
"""Tests that measure time. They may fail by an assertion or a timeout, but by no other error."""


def run_suite(address: str | None) -> Outcomes:
    return run_pytest(
        source("redis", VERSION),
        *(f"tests/test_{name}.py" for name in FILES),
        *("-p", "claimed_commands", "-p", "pytest_timeout", "--assert=plain"),
        *("-m", "not onlycluster and not redismod and not ssl and not replica"),
        *("-k", f"not ({' or '.join(UNCLAIMED)})"),
        f"--redis-url=redis://{address}/0",
        f"--redis-mod-url=redis://{address}/0",
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
    )


def run_on_port(folder: Path) -> Outcomes:
    with cache.SyncCache.open(
        f"cluster://siblings/suite?directory={folder}&resp_bind=127.0.0.1:0"
    ) as shop:
        shop.start()
        return run_suite(shop.cache.node.resp_address)


def is_late(name: str, outcomes: Outcomes) -> bool:
    symptoms = ("AssertionError", "redis.exceptions.TimeoutError")
    return name.rpartition("::")[2] in TIMED and outcomes.failed.get(name, "").startswith(symptoms)


@pytest.mark.redis
@pytest.mark.timeout(600)
def test_the_port_passes_the_suite_of_redis_py(redis_servers: RedisServers, tmp_path: Path) -> None:
    source("redis", VERSION)
    with ThreadPoolExecutor() as pool:
        real = pool.submit(run_suite, f"127.0.0.1:{redis_servers.single().port}")
        ours = run_on_port(tmp_path)
    theirs = real.result()
    known = {name for name in ours.failed if name.endswith(INVENTORIES + RECONFIGURING)}
    unpassed = {*theirs.passed, *ours.failed} - {*ours.passed, *theirs.failed}
    late = {name for name in unpassed if is_late(name, ours)}
    lacking = unpassed - known - late
    print(f"redis-server: {theirs}\nport: {ours}")  # noqa: T201
    print(f"timed tests that failed: {sorted(late)}")  # noqa: T201

    assert {} == {name: ours.failed.get(name) for name in lacking}
    assert len(theirs.passed) > 550
    assert len(INVENTORIES + RECONFIGURING) == len(known)
