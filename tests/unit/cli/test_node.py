"""How `cache node` reads its settings, logs and stops. `tests/integration/deploy` runs it."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from cache.cli.logs import JsonFormatter, TextFormatter
from cache.cli.process import NodeProcess
from cache.cli.serving import node
from cache.cluster import (
    ClusterClient,
    ClusterConfig,
    DnsPeers,
    EtcdPeers,
    MapPolicy,
    Node,
    PeersFile,
)


def parsed(arguments: Sequence[str], environment: Mapping[str, str]) -> NodeProcess:
    """Return the process that `cache node` would run."""
    with patch.object(NodeProcess, "run", autospec=True, return_value=0) as run:
        result = CliRunner().invoke(node, arguments, env=environment)
    assert result.exit_code == 0, result.output
    process: NodeProcess = run.call_args.args[0]
    return process


def test_without_options_a_node_has_the_defaults() -> None:
    ignored = {"CACHE_URL": "redis://elsewhere"}

    assert ClusterConfig.lan(bind="127.0.0.1:7400") == parsed(["--url="], ignored)._config


@pytest.mark.parametrize(
    ("text", "discovery"),
    [
        ("dns:cache.prod:7400", DnsPeers("cache.prod", 7400)),
        (
            "etcd:http://a:2379,http://b:2379",
            EtcdPeers(endpoints=("http://a:2379", "http://b:2379")),
        ),
        ("file:/etc/peers", PeersFile("/etc/peers")),
    ],
)
def test_each_kind_of_discovery_can_be_chosen(text: str, discovery: object) -> None:
    assert discovery == parsed(["--discovery", text], {})._config.discovery


@pytest.mark.parametrize(
    ("text", "discovery"),
    [
        ("file:/etc/peers", PeersFile("/etc/peers")),
        ("dns:_cache._tcp.prod", DnsPeers("_cache._tcp.prod", nameservers=("10.0.0.2:53",))),
    ],
)
def test_a_discovery_overrides_the_one_in_the_url(text: str, discovery: object) -> None:
    """With the URL's port, the name of an SRV record would be looked up as a host."""
    url = "cluster://127.0.0.1:1/m?discovery=dns&dns.name=a&dns.port=1&dns.nameservers=10.0.0.2:53"

    assert discovery == parsed(["--discovery", text], {"CACHE_URL": url})._config.discovery


@pytest.mark.parametrize("size", ["524288Ki", "512Mi", "0.5Gi"])
def test_memory_may_be_spelled_as_in_kubernetes(size: str) -> None:
    assert 512 << 20 == parsed(["--memory", size], {})._config.limits.memory_bytes_max


def test_options_override_the_url_and_keep_its_other_settings() -> None:
    url = (
        "cluster://127.0.0.1:7411/shop?ttl=5m&replicas=3&peers=a:1&secret_env=ABSENT"
        "&limits.memory_bytes_max=1GiB&limits.recent_bytes_max=1"
    )
    options = ["--replicas", "1", "--memory", "64MiB", "--secret", "from an option"]

    process = parsed([*options, "--min-members", "2"], {"CACHE_URL": url})

    config, limits = process._config, process._config.limits
    assert ("127.0.0.1:7411", ("a:1",), 1) == (config.bind, config.peers, config.replica_count)
    assert (64 << 20, 1) == (limits.memory_bytes_max, limits.recent_bytes_max)
    assert ("from an option", 2) == (config.secret, config.min_members)
    assert {"shop": MapPolicy(ttl=300)} == config.maps


@pytest.mark.slow
async def test_a_default_time_to_live_applies_to_the_writes_of_clients() -> None:
    options = ["--map-ttl", "users=2h", "--map-ttl", "o*=3h", "--partitions", "8"]
    config = parsed(options, {"CACHE_URL": "cluster://127.0.0.1:0/shop?ttl=1h"})._config
    hours = {}

    async with Node(config) as member, ClusterClient([member.address]) as client:
        for name in ("shop", "users", "o*", "other"):
            await client.map(name).set("key", 1)
            hours[name] = round((await client.map(name).ttl("key") or 0) / 3600, 1)

    assert {"shop": 1, "users": 2, "o*": 3, "other": math.inf} == hours


def test_the_option_overrides_the_time_to_live_of_the_url() -> None:
    url = "cluster://127.0.0.1:0/shop?ttl=1h"

    config = parsed(["--map-ttl", "shop=never"], {"CACHE_URL": url})._config

    assert {"shop": MapPolicy(ttl=None)} == config.maps


def test_the_url_overrides_other_variables(tmp_path: Path) -> None:
    """The node gets the same secret as an application that opens this URL."""
    (tmp_path / "key").write_text("from the file")
    url = f"cluster://0.0.0.0:7400/shop?secret_file={tmp_path / 'key'}"

    process = parsed([], {"CACHE_URL": url, "CACHE_SECRET": "from a variable"})

    assert "from the file" == process._config.secret


def test_the_url_overrides_the_variables_for_tls(tmp_path: Path) -> None:
    for name in ("cert", "key", "ca", "other"):
        (tmp_path / name).touch()
    variables = {f"CACHE_TLS_{one.upper()}": str(tmp_path / one) for one in ("cert", "key", "ca")}
    url = f"cluster://127.0.0.1:7400/shop?tls.ca={tmp_path / 'other'}"

    tls = parsed(["--url", url, "--secret", "a long secret"], variables)._config.tls

    assert tls is not None
    assert (str(tmp_path / "other"), str(tmp_path / "key")) == (tls.ca, tls.key)


def test_a_record_with_a_traceback_is_one_line_of_json() -> None:
    failure = (ValueError, ValueError("why"), None)
    record = logging.LogRecord("cache.x", 30, "", 0, "member.dead name=%s", ("a\nb",), failure)
    record.created = 1.5

    (line,) = JsonFormatter().format(record).splitlines()

    assert json.loads(line) == {
        "time": "1970-01-01T00:00:01.500+00:00",
        "level": "warning",
        "logger": "cache.x",
        "event": "member.dead",
        "message": "member.dead name=a\nb",
        "exception": "ValueError: why",
    }


def test_the_name_of_a_peer_cannot_steer_the_terminal_through_the_log() -> None:
    record = logging.LogRecord("cache.x", 30, "", 0, "member.dead name=%s", ("\x1b[2J",), None)

    assert r"member.dead name=\x1b[2J" == TextFormatter().format(record)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("then", [signal.SIGHUP, signal.SIGTERM])
async def test_a_node_leaves_gracefully_at_sighup(then: signal.Signals) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "cache", "node", "--bind", "127.0.0.1:0", "--json"),
        stdout=asyncio.subprocess.PIPE,
        preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL),
    )
    assert process.stdout is not None
    await process.stdout.readline()

    # The pause lets both signals arrive before the leave ends.
    for number in (signal.SIGSTOP, signal.SIGHUP, then, signal.SIGCONT):
        process.send_signal(number)
    output, _ = await process.communicate()

    assert (0, "drained") == (process.returncode, json.loads(output or "{}").get("event"))
