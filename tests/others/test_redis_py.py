"""redis-py's own suite runs against the Redis port of a cluster of three, and against a redis-server."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import pytest

from cache.testing import TestCluster, run_cluster
from tests.others.suites import Outcomes, run_pytest, source
from tests.redis_servers import RedisServers

VERSION: Final = "8.2.1"
FILES: Final = ("commands", "encoding", "lock", "pipeline", "pubsub", "scripting")

UNCLAIMED: Final = (
    "slowlog",
    "ssubscribe",
    "test_interrupted_command",  # It sends BRPOP from a thread.
)
"""Tests of unclaimed commands that fail before the plugin `claimed_commands` can skip them."""

INVENTORIES: Final = (
    "test_command",
    "test_command_count",
    "test_command_list",
    "test_config_get_multi_params",
)
"""Tests that fail on the port, because they demand 100 or more commands, or a setting of hashes."""

RECONFIGURING: Final = ("test_auth", "test_config_set", "test_config_set_multi_params")
"""Tests that fail on the port, because `CONFIG SET` changes no setting."""

TIMED: Final = (
    # These demand an exact instant, and the port's instants are exact only to one network hop.
    "test_expiretime",
    "test_pexpiretime",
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


def run_on_port() -> Outcomes:
    found = []

    async def scenario(cluster: TestCluster) -> None:
        found.append(await asyncio.to_thread(run_suite, cluster.member(0).node.resp_address))

    run_cluster(scenario, world="sockets", resp_bind="127.0.0.1:0")
    return found[0]


def is_late(name: str, outcomes: Outcomes) -> bool:
    symptoms = ("AssertionError", "redis.exceptions.TimeoutError")
    return name.rpartition("::")[2] in TIMED and outcomes.failed.get(name, "").startswith(symptoms)


@pytest.mark.redis
def test_the_port_passes_the_suite_of_redis_py(redis_servers: RedisServers) -> None:
    """Tests that need unrelated keys in one atomic step get `CROSSSLOT`."""
    source("redis", VERSION)
    with ThreadPoolExecutor() as pool:
        real = pool.submit(run_suite, f"127.0.0.1:{redis_servers.single().port}")
        ours = run_on_port()
    theirs = real.result()
    known = {name for name in ours.failed if name.endswith(INVENTORIES + RECONFIGURING)}
    unpassed = {*theirs.passed, *ours.failed} - {*ours.passed, *theirs.failed}
    late = {name for name in unpassed if is_late(name, ours)}
    lacking = unpassed - known - late
    crossing = {name for name in lacking if "must be in one slot" in ours.failed.get(name, "")}
    print(f"redis-server: {theirs}\nport: {ours} ({len(crossing)} by CROSSSLOT)")  # noqa: T201
    print(f"timed tests that failed: {sorted(late)}")  # noqa: T201

    assert len(theirs.passed) > 400
    assert len(INVENTORIES + RECONFIGURING) == len(known)
    assert 5 == len(crossing)
    assert {} == {name: ours.failed.get(name) for name in lacking - crossing}
