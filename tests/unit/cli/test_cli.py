"""The command line: usage errors, exit codes, what is printed. Real clusters are in tests/integration."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any, Self
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner, Result

import cache
from cache.cli.commands import cli
from cache.cli.options import Target
from cache.cli.outcome import exit_code
from cache.cluster import ClusterConfig, GroupInfo, Node, Siblings
from cache.durable import App
from cache.errors import (
    CacheError,
    ClosedError,
    CodecError,
    ConfigError,
    ConnectionLostError,
    JoinRefusedError,
    NoQuorumError,
    OperationTimeoutError,
    UnavailableError,
    WrongTypeError,
)
from tests.support.ports import free_port

GROUP: dict[str, Any] = {
    "group": "main", "uuid": "c0ffee", "replica": "ada/01", "halted": None, "role": "leader",
    "leader": "ada/01", "term": 1003, "voters": ["ada/01", "bob/02", "eve/03"],
    "learners": ["eve/04"], "gone": ["eve/03"], "commit": 41, "applied": 40, "first_index": 12,
    "last_index": 42, "snapshot_index": 11, "lag": {"bob/02": 3, "eve/03": 30, "eve/04": 42},
    "waits_for": "", "other_groups": [], "shared_log": "", "flushed": 0,
}  # fmt: skip


class FakeClient:
    """Stands in for `Connections` and its `RemoteMember`; the results are set by the test."""

    opened: list[dict[str, Any]]  # Any: constructor arguments
    calls: list[tuple[str, str, dict[str, Any]]]  # Any: arguments of map methods
    results: dict[str, Any]  # Any: results, or an exception, by method or topic

    def __init__(self, **options: object) -> None:
        self.options = options

    def member(self, address: str, *, timeout: float) -> Self:
        self.opened.append({"at": address, **self.options})
        return self

    async def close(self) -> None:
        pass

    async def call(self, map_name: str, method: str, **arguments: object) -> Any:  # Any: as results
        self.calls.append((map_name, method, arguments))
        return self._answer(method)

    async def inspect(self, what: str) -> Any:  # Any: as results
        return self._answer(what)

    async def drain(self, *, timeout: float) -> Any:  # Any: as results
        return self._answer("drain")

    async def review_joins(self, action: str, name: str = "") -> Any:  # Any: as results
        return self._answer(action)

    def _answer(self, name: str) -> Any:  # Any: as results
        result = self.results.get(name)
        if isinstance(result, Exception):
            raise result
        return result


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> type[FakeClient]:
    class Fake(FakeClient):
        opened: list[dict[str, Any]] = []  # noqa: RUF012  (new in each test)
        calls: list[tuple[str, str, dict[str, Any]]] = []  # noqa: RUF012
        results: dict[str, Any] = {}  # noqa: RUF012

    monkeypatch.setattr("cache.cli.connections.MemberConnections", Fake)
    for name in ("CACHE_AT", "CACHE_SECRET"):
        monkeypatch.delenv(name, raising=False)
    return Fake


def run(*arguments: str) -> Result:
    return CliRunner().invoke(cli, list(arguments))


# -- usage ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["members", "events", "pending", "dashboard"])
@pytest.mark.parametrize("option", ["--at", "--secret"])
def test_a_bad_address_or_secret_is_wrong_usage(command: str, option: str) -> None:
    assert 2 == run(command, option, "x:y").exit_code


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["get"], "KEY"),
        (["set", "k"], "VALUE"),
        (["delete"], "KEYS"),
        (["nonsense"], "nonsense"),
        (["set", "k", "v", "--ttl", "soon"], "--ttl"),
        (["set", "k", "v", "--ttl", "-1"], "--ttl"),
        (["set", "k", "{", "--json"], "not JSON"),
        (["incr", "k", "much"], "integer"),
        (["get", "k", "--timeout", "0"], "--timeout"),
        (["node", "--map-ttl", "users"], "NAME=TTL"),
        (["node", "--map-ttl", "users=soon"], "ttl"),
        (["node", "--preset", "moon"], "--preset"),
        (["node", "--discovery", "cache.prod"], "dns:NAME:PORT"),
        (["demo", "--keys", "0"], "--keys"),
        (["--app", "shop", "maps", "--at", "127.0.0.1:1"], "only one"),
        (["--app", "shop", "--directory", "absent", "drain"], "--at"),
        (["--app", "shop", "node"], "cache node --help"),
        (["--app", "../shop", "maps"], "../shop"),
        (["maps", "--directory", "here"], "--app"),
    ],
)
def test_wrong_usage_exits_with_2_and_names_what_is_wrong(arguments: list[str], said: str) -> None:
    """A usage error is found before anything is connected or started."""
    result = run(*arguments)

    assert result.exit_code == 2
    assert said in result.stderr


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        (["node", "--bind", "nowhere"], "bind"),
        (["node", "--bind", "0.0.0.0:0"], "secret"),
        (["node", "--peer", "127.0.0.1:0"], "peers"),
        (["node", "--replicas", "0"], "replica_count"),
        (["node", "--partitions", "0"], "partition_count"),
        (["node", "--write-quorum", "3", "--replicas", "2"], "write_quorum"),
        (["node", "--secret", "short"], "secret"),
        (["node", "--data-dir", ""], "data_dir"),
        (["node", "--expected-size", "0"], "expected_size"),
        (["node", "--memory", "much"], "64MiB"),
        (["node", "--memory", "256", "--replicas", "0"], "unit"),
        (["node", "--url", "cluster://a:1/b?limits.memory_bytes_max=8192&replicas=0"], "unit"),
        (["node", "--memory", "268435456", "--replicas", "0"], "replica_count"),
        (["node", "--min-members", "0"], "min_members"),
        (["node", "--discovery", "dns:cache:http"], "dns.port"),
        (["node", "--url", "client://a:1/shop"], "cluster://HOST:PORT/MAP"),
        (["node", "--url", "cluster://127.0.0.1:0/shop?replicaz=2"], "replicaz"),
        (["get", "k", "--at", "nowhere"], "nowhere"),
    ],
)
def test_a_bad_setting_exits_with_2_in_one_line(arguments: list[str], field: str) -> None:
    """`ConfigError` names the field; no traceback."""
    result = run(*arguments)

    assert result.exit_code == 2
    assert field in result.stderr
    assert len(result.stderr.strip().splitlines()) == 1


@pytest.mark.parametrize("command", ["", "node", "members", "stats", "drain", "get", "set", "demo"])
def test_every_command_has_help(command: str) -> None:
    """`--help` says what the command does."""
    result = run(*command.split(), "--help")

    assert result.exit_code == 0
    assert "Usage: " in result.output


def test_the_help_of_a_node_shows_the_defaults_of_the_configuration() -> None:
    text, config = " ".join(run("node", "--help").output.split()), ClusterConfig()
    shown = dict(re.findall(r"--([a-z-]+) [A-Z]+ [^-\[]*\[default: ([^]]*)]", text))

    assert str(config.partition_count) == shown["partitions"]
    assert str(config.consistent.expected_size) == shown["expected-size"]
    assert config.leave_timeout == float(shown["leave-timeout"])


def test_help_loads_nothing_heavy() -> None:
    """Commands import what they need when they run, so that help and completion are quick."""
    program = (
        "import sys\nfrom cache.cli.commands import cli\n"
        "try: cli(['--help'])\nexcept SystemExit: pass\n"
        "print([m for m in ('cache.cluster', 'msgspec', 'uvloop') if m in sys.modules])"
    )

    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )

    assert done.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(
    ("command", "unused"),
    [
        ("members --at 127.0.0.1:{port}", "cache.api"),
        ("--app shop --directory {folder} members", "cache.cluster.net.rpc"),
        ("runs list --app {url}", "cache.backends.maps"),
    ],
)
async def test_a_short_command_loads_no_member(command: str, unused: str, tmp_path: Path) -> None:
    url = f"cluster://siblings/shop?directory={tmp_path}&data_dir={tmp_path}"
    program = (
        "import sys\nfrom cache.cli import main\n"
        "try: main()\nfinally: print(*sys.modules, file=sys.stderr)"
    )
    async with cache.open(url), App(url), Node(ClusterConfig.local()) as node:
        arguments = command.format(
            port=node.address.rpartition(":")[2], folder=tmp_path, url=url
        ).split()
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", program, *arguments],
            capture_output=True,
            text=True,
        )

    assert done.returncode == 0, done.stderr
    assert not {unused, "cache.cluster.hosting.member_part", "aiohttp"} & set(done.stderr.split())


# -- exit codes ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("x"), 2),
        (CodecError("x"), 2),
        (JoinRefusedError("x"), 3),
        (OSError("x"), 3),
        (NoQuorumError("x"), 4),
        (UnavailableError("x"), 4),
        (WrongTypeError("x"), 4),
        (ClosedError("x"), 4),
        (OperationTimeoutError("x"), 5),
        (ConnectionLostError("x"), 5),
    ],
)
def test_the_exit_code_says_whether_it_was_applied(
    fake: type[FakeClient], error: Exception, code: int
) -> None:
    """2 usage, 3 no connection, 4 rejected, 5 unknown."""
    fake.results["set"] = error

    result = run("set", "k", "v")

    assert code == result.exit_code == exit_code(error)
    assert result.stderr == "cache: x\n"


@pytest.mark.parametrize("error", [UnavailableError("x"), JoinRefusedError("x")])
def test_a_member_that_cannot_be_reached_exits_with_3(
    fake: type[FakeClient], error: CacheError
) -> None:
    """Refused by the system or by the member: there is no connection."""
    fake.results["status"] = error

    result = run("get", "k", "--at", "10.0.0.1:7400")

    assert result.exit_code == 3
    assert "cannot connect to 10.0.0.1:7400" in result.stderr


@pytest.mark.parametrize(
    "command", [["members"], ["stats"], ["raft", "info"], ["drain"], ["get", "k"], ["incr", "k"]]
)
def test_a_refused_connection_exits_with_3_in_one_line(command: list[str]) -> None:
    """Really nobody there."""
    port = free_port()

    result = run(*command, "--at", f"127.0.0.1:{port}")

    assert result.exit_code == 3
    assert f"cannot connect to 127.0.0.1:{port}" in result.stderr
    assert len(result.stderr.strip().splitlines()) == 1


def test_an_address_in_use_exits_with_3() -> None:
    """`cache node` says that it cannot bind, in one line."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        bind = f"127.0.0.1:{taken.getsockname()[1]}"

        done = subprocess.run(
            [sys.executable, "-m", "cache", "node", "--bind", bind, "--log-level", "error"],
            capture_output=True, text=True, check=False,
        )  # fmt: skip

    assert done.returncode == 3
    assert "in use" in done.stderr
    assert "Traceback" not in done.stderr


# -- data ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "options", "printed"),
    [
        ("text", [], b"text\n"),
        ("text", ["--json"], b'"text"\n'),
        ({"langs": 3}, [], b'{"langs": 3}\n'),
        (None, [], b"null\n"),
        ("\x1b[1mbold", [], b"\x1b[1mbold\n"),
        (b"\xff\x00", [], b"\xff\x00"),
        (b"\xff\x00", ["--json"], b'{"base64": "/wA="}\n'),
    ],
)
def test_get_prints_the_value(
    fake: type[FakeClient], value: object, options: list[str], printed: bytes
) -> None:
    """Text and bytes as they are, the rest as JSON."""
    fake.results["get_many"] = {"k": value}

    result = run("get", "k", *options)

    assert result.exit_code == 0
    assert printed == result.stdout_bytes


def test_get_of_an_absent_key_exits_with_1(fake: type[FakeClient]) -> None:
    """Absent is not the same as a stored null."""
    fake.results["get_many"] = {}

    result = run("get", "k", "--map", "users")

    assert result.exit_code == 1
    assert result.stdout == ""
    assert result.stderr == "cache: no key 'k' in map 'users'\n"
    assert "in map 'default'; name another map with --map" in run("get", "k").stderr


@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ([], {"key": "k", "value": "7"}),
        (["--json"], {"key": "k", "value": 7}),
        (["--ttl", "1h30m"], {"key": "k", "value": "7", "ttl": 5400.0}),
        (["--ttl", "90"], {"key": "k", "value": "7", "ttl": 90.0}),
        (["--ttl", "never"], {"key": "k", "value": "7", "ttl": None}),
    ],
)
def test_set_sends_what_was_typed(
    fake: type[FakeClient], options: list[str], arguments: dict[str, Any]
) -> None:
    """Text unless --json; without --ttl the map's own default applies."""
    result = run("set", "k", "7", "--map", "users", *options)

    assert result.exit_code == 0
    assert [("users", "set", arguments)] == fake.calls


@pytest.mark.parametrize(("count", "code"), [(2, 0), (0, 1)])
def test_delete_prints_how_many_were_there(fake: type[FakeClient], count: int, code: int) -> None:
    """Exit code 1 when none was."""
    fake.results["delete_many"] = count

    result = run("delete", "a", "b")

    assert code == result.exit_code
    assert f"{count}\n" == result.stdout
    assert (count == 0) == ("in map 'default'; name another map with --map" in result.stderr)
    assert fake.calls[0][2] == {"keys": ["a", "b"]}


def test_incr_prints_the_sum(fake: type[FakeClient]) -> None:
    """Delta and initial value are whole numbers; negative ones follow `--`."""
    fake.results["incr"] = 7

    result = run("incr", "--initial", "10", "--", "k", "-3")

    assert result.stdout == "7\n"
    assert fake.calls[0][2] == {"key": "k", "delta": -3, "initial": 10}


# -- inspection ----------------------------------------------------------------------------------


def test_raft_info_names_the_application_that_it_asked(
    fake: type[FakeClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With --app, the default of --at is not the member that answered."""
    monkeypatch.setattr(Target, "find", lambda _: ["10.0.0.1:7400"])
    fake.results["consensus"] = {"main": GROUP}

    printed = run("raft", "info", "--app", "shop").stdout

    assert "group main as seen by shop" == printed.splitlines()[0]


def test_raft_info_shows_each_group(fake: type[FakeClient]) -> None:
    """The output has the leader, the log positions, the voters and their lag."""
    fake.results["consensus"] = {"main": GROUP}

    printed = run("raft", "info", "--at", "10.0.0.1:7400").stdout

    assert (
        printed
        == """\
group main as seen by 10.0.0.1:7400
  role         leader (ada/01)
  leader       ada/01
  term         1,003
  commit       41
  applied      40
  log          12 to 42
  snapshot to  11
  voter        ada/01  leads
  voter        bob/02  lag 3
  voter        eve/03  its log is lost
  learner      eve/04  lag 42
"""
    )


def test_raft_info_says_why_there_is_no_group_yet(fake: type[FakeClient]) -> None:
    fake.results["consensus"] = {
        "main": GROUP | {"uuid": "", "waits_for": "it waits for 3 members, sees 2"}
    }

    assert "none yet     it waits for 3 members, sees 2" in run("raft", "info").stdout


@pytest.mark.parametrize("leader", ["", "ada/01"])
def test_raft_info_of_a_member_without_a_replica_does_not_show_an_empty_group(
    fake: type[FakeClient], leader: str
) -> None:
    """An operator who waits for a voter to leave the list must not take that member's view for the list."""
    fields: dict[str, Any] = {
        "replica": None,
        "role": None,
        "leader": leader,
        "voters": [],
        "learners": [],
    }
    fake.results["consensus"] = {"main": GROUP | fields}

    printed = run("raft", "info").stdout

    assert [
        "  role         no replica",
        f"  leader       {leader or 'unknown'}",
        "  voters       unknown to this member; query another one with --at",
    ] == printed.splitlines()[1:]


def test_raft_info_as_json_has_every_field(fake: type[FakeClient]) -> None:
    """Those of `GroupInfo`."""
    fake.results["consensus"] = {"main": GROUP}

    assert json.loads(run("raft", "info", "--json").stdout) == {"main": GROUP}
    assert list(GROUP) == list(GroupInfo.__slots__)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"role": "follower", "lag": {}}, "voter        bob/02\n"),
        ({"role": None, "replica": None}, "role         no replica\n"),
        ({"role": None, "halted": "a write failed"}, "role         stopped (ada/01)\n"),
        ({"role": None, "halted": "a write failed"}, "stopped      a write failed\n"),
        ({"leader": ""}, "leader       nobody\n"),
        ({"other_groups": ["beef"]}, "other groups beef: members were started apart"),
    ],
)
def test_raft_info_of_a_member_that_does_not_lead(
    fake: type[FakeClient], fields: dict[str, Any], said: str
) -> None:
    """It does not know how late others are; a stopped replica says why."""
    fake.results["consensus"] = {"main": GROUP | fields}

    assert said in run("raft", "info").stdout


def test_raft_info_of_siblings_names_the_log_that_they_share(fake: type[FakeClient]) -> None:
    """There is no leader, no term and no voter."""
    fields = {"shared_log": "/run/shop/main.3", "flushed": 39}
    fake.results["consensus"] = {"main": GROUP | fields}

    assert (
        run("raft", "info", "--at", "here").stdout
        == """\
group main as seen by here
  shared log   /run/shop/main.3
  applied      40
  on the disk  39
"""
    )
    fake.results["consensus"] = {"main": GROUP | fields | {"halted": "it is damaged"}}
    assert "  stopped      it is damaged\n" in run("raft", "info").stdout


def test_stats_prints_status_and_counters(fake: type[FakeClient]) -> None:
    """One line per reading."""
    fake.results.update(status={"name": "ada", "entries": 12_345}, stats={"rpc.calls": 2.5})
    fake.results.update(metrics={"functions": []})

    result = run("stats")

    assert result.stdout == "name       ada\nentries    12,345\nrpc.calls  2.500\n"


@pytest.mark.parametrize(("complete", "code"), [(True, 0), (False, 1)])
def test_drain_exits_by_its_receipt(fake: type[FakeClient], *, complete: bool, code: int) -> None:
    """1 when something could not be handed over."""
    fake.results["drain"] = {
        "complete": complete, "partitions": 9, "keys": 99, "seconds": 0.5, "remaining": 3,
    }  # fmt: skip

    result = run("drain")

    assert code == result.exit_code
    assert "9 partitions, 99 keys in 0.50 s" in result.stdout


def test_target_comes_from_the_environment(
    fake: type[FakeClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    """CACHE_AT and CACHE_SECRET, so that they need not be typed; options win."""
    monkeypatch.setenv("CACHE_AT", "10.0.0.9:7400")
    monkeypatch.setenv("CACHE_SECRET", "from the environment")
    fake.results["incr"] = 1

    run("incr", "k")
    run("incr", "k", "--at", "10.0.0.8:7400")

    assert {options["at"] for options in fake.opened} == {"10.0.0.9:7400", "10.0.0.8:7400"}
    assert fake.opened[0]["secret"] == "from the environment"


@pytest.mark.parametrize(
    ("why", "code", "said"), [(None, 0, "ready"), ("no quorum", 1, "not ready: no quorum")]
)
def test_ready_says_why_not(fake: type[FakeClient], why: str | None, code: int, said: str) -> None:
    """An orchestrator goes on with 0 only."""
    fake.results["status"] = {"unready": why}

    result = run("ready")

    assert (code, f"{said}\n") == (result.exit_code, result.output)


@pytest.mark.parametrize(
    ("options", "safe", "code", "said"),
    [
        ("", [], 0, "ready"),
        ("--for-restart", [False], 1, "not ready: No majority."),
        ("--for-restart --wait 60", [False, True], 0, "ready"),
    ],
)
def test_ready_can_wait_until_a_restart_is_safe(
    fake: type[FakeClient], options: str, safe: list[bool], code: int, said: str
) -> None:
    fake.results["status"] = {"unready": None}
    overviews = [{"restart": {"safe": one, "why": "No majority."}} for one in safe]

    with patch("cache.cluster.monitoring.observer.Observer.overview", side_effect=overviews):
        result = run("ready", *options.split())

    assert (code, f"{said}\n") == (result.exit_code, result.output)


@pytest.mark.parametrize(("options", "code"), [([], 1), (["--no-data"], 0)])
def test_a_host_without_data_is_ready_only_on_request(
    fake: type[FakeClient], options: list[str], code: int
) -> None:
    fake.results["status"] = {"unready": None, "lacks_data": True}

    result = run("ready", *options)

    assert (code, bool(code)) == (result.exit_code, "--no-data" in result.output)


def test_a_member_that_is_starting_is_not_ready(fake: type[FakeClient]) -> None:
    fake.results["status"] = ClosedError("node a is starting; wait until it serves")

    result = run("ready")

    assert 1 == result.exit_code
    assert result.output.startswith("not ready: the member is starting or stopping (node a is")


def test_a_command_skips_a_worker_that_is_starting(
    fake: type[FakeClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cache.cli.options.Target.find", lambda _: ["a:1", "b:1"])
    monkeypatch.setattr(fake, "_answer", Mock(side_effect=[ClosedError("starting"), {}, 7]))

    assert "7\n" == run("--app", "shop", "incr", "visits").output


@pytest.mark.parametrize("error", [ClosedError, UnavailableError, OperationTimeoutError])
def test_ready_waits_for_a_member_that_is_starting(
    fake: type[FakeClient], monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    """A rolling restart calls it right after it has started the process."""
    answers = [error("starting"), {"unready": None}, {"unready": None}]
    monkeypatch.setattr(fake, "_answer", Mock(side_effect=answers))
    monkeypatch.setattr("cache.cli.inspecting.READY_INTERVAL", 0.0)

    result = CliRunner().invoke(cli, ["ready", "--wait", "60"])

    assert (0, "ready\n") == (result.exit_code, result.output)


@pytest.mark.parametrize(
    ("secret", "reason", "advice"),
    [
        ("of another cluster", "secret differs from the one that", "unset CACHE_SECRET"),
        (None, "secret differs from the one that", "set CACHE_SECRET to it"),
        ("of another cluster", "connection refused", None),
    ],
)
def test_siblings_that_reject_the_secret_are_reported_with_a_remedy(
    monkeypatch: pytest.MonkeyPatch, secret: str | None, reason: str, advice: str | None
) -> None:
    monkeypatch.setattr(Target, "find", lambda _: (["127.0.0.1:1"], secret))
    target = Target(at="a:1", cluster_name="cache", secret=secret, timeout=1, app="shop")
    message = target.describe_failure(reason)
    assert advice in message if advice else message.endswith(reason)


def test_a_frozen_worker_does_not_use_up_the_timeout(
    fake: type[FakeClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The request itself still gets the whole --timeout."""
    asked = []

    def member(self: FakeClient, address: str, *, timeout: float) -> object:
        asked.append((address, timeout))
        frozen = Mock(inspect=Mock(side_effect=OperationTimeoutError("no reply")))
        return frozen if address == "a:1" else self

    monkeypatch.setattr(Target, "find", lambda _: ["a:1", "b:1", "c:1"])
    monkeypatch.setattr(fake, "member", member)

    assert 0 == run("set", "k", "v", "--app", "shop", "--timeout", "60").exit_code
    assert [("a:1", 3), ("b:1", 3), ("b:1", 60)] == asked


def test_the_dashboard_looks_for_work_in_the_given_directory(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    load, directory = Mock(side_effect=SystemExit), tmp_path.resolve() / "a&b c"
    monkeypatch.setattr("cache.durable.visits.VisitedWork.on_host", load)

    run("dashboard", "--app", "shop", "--directory", str(directory))

    (config,) = load.call_args.args
    assert Siblings("shop", str(directory)) == config.discovery


# -- text from users and peers ---------------------------------------------------------------------

HOSTILE = "a\x1b]0;title\x07\x9b2J"
ESCAPED = r"a\x1b]0;title\x07\x9b2J"


@pytest.mark.parametrize(
    ("command", "results"),
    [
        ("pending", {"pending": [{"name": HOSTILE, "address": "a:1", "host": None}]}),
        ("stats", {"status": {"name": HOSTILE}, "stats": {}, "metrics": {"functions": []}}),
        ("ready", {"status": {"unready": HOSTILE}}),
        ("raft info", {"consensus": {"main": GROUP | {"leader": HOSTILE}}}),
        ("set k v", {"set": WrongTypeError(HOSTILE)}),
        ("get k", {"get_many": {"k": HOSTILE}}),
        ("get k", {"get_many": {"k": HOSTILE.encode()}}),
    ],
)
def test_a_peer_cannot_steer_the_terminal(
    fake: type[FakeClient], monkeypatch: pytest.MonkeyPatch, command: str, results: dict[str, Any]
) -> None:
    fake.results.update(results)
    monkeypatch.setattr("cache.cli.data.sys", Mock(**{"stdout.isatty.return_value": True}))

    assert ESCAPED in run(*command.split()).output


def test_no_command_prints_past_the_escaping() -> None:
    files = (Path(__file__).parents[3] / "cache/cli").glob("*.py")

    printing = {one.name for one in files if re.search(r"echo\(|\bprint\(", one.read_text())}

    assert {"outcome.py"} == printing


def test_the_command_needs_no_extra() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]

    assert "click" in {re.split("[<>=]", one)[0] for one in project["dependencies"]}
