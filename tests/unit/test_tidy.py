"""Style rules as tests: import circles, pure modules, docstrings and function length.

The tables come first, the rules below them. An exception to a rule is an entry in a table, with its reason.
"""

from __future__ import annotations

import ast
import importlib
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, lru_cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]

# -- the tables ----------------------------------------------------------------------------------

UPWARD_IMPORTS: Final[Mapping[tuple[str, str], str]] = {
    ("cache.api", "cache.cluster.node"): "a cache names the type of its `node`",
    ("cache.api", "cache.cluster.client.client"): "and of its `client`",
    ("cache.cluster.replication.owned", "cache.cluster.replication.feed"): "a link names its feed",
    ("cache.features.loads.uncommitted", "cache.features.loads.loader"): "it names a load's type",
    ("cache.store.rows", "cache.store.operation"): "rows name the type of the operation that runs",
}
"""Imports of types that may close a circle, each with its reason. None of them runs."""

TWINS: Final = {"Backend", "Cache", "Operation", "Storage", "Store"}
"""Names that several classes have: the operations of each database, and the backends of frameworks."""

PURE: Final = (
    "cache.backends.redis.failures",
    "cache.backends.redis.layout",
    "cache.backends.redis.info",
    "cache.backends.redis.scripts",
    "cache.cluster.replication.presence",
    "cache.cluster.placement.assignment",
    "cache.cluster.placement.balance",
    "cache.cluster.placement.differences",
    "cache.cluster.placement.planning",
    "cache.cluster.placement.quorum",
    "cache.cluster.placement.shares",
    "cache.cluster.placement.lease_state",
    "cache.cluster.placement.survey",
    "cache.cluster.placement.voters",
    "cache.cluster.membership.discovery.listing",
    "cache.cluster.replication.history",
    "cache.cluster.replication.quorums",
    "cache.values.codec",
    "cache.database.jobs",
    "cache.durable.names",
    "cache.database.jobs.placement",
    "cache.durable.worker.peers",
    "cache.values.durations",
    "cache.features.entries.numbers",
    "cache.features.entries.operations",
    "cache.features.loads.operations",
    "cache.features.queries.conditions",
    "cache.features.stores.operations",
    "cache.values.globs",
    "cache.integrations.http_rules",
    "cache.features.sliding_window",
    "cache.values.keys",
    "cache.decorator.keys",
    "cache.decorator.policy",
    "cache.consistent.machine",
    "cache.consistent.state",
    "cache.cluster.ids",
    "cache.cluster.membership.broadcasts",
    "cache.cluster.membership.lag",
    "cache.cluster.membership.members",
    "cache.cluster.membership.outputs",
    "cache.cluster.membership.gossip",
    "cache.cluster.membership.suspicion",
    "cache.cluster.membership.swim",
    "cache.cluster.monitoring.events",
    "cache.cluster.monitoring.groups",
    "cache.cluster.monitoring.histogram",
    "cache.cluster.monitoring.readings",
    "cache.cluster.monitoring.members",
    "cache.cluster.monitoring.overview",
    "cache.cluster.monitoring.problems",
    "cache.cluster.monitoring.status",
    "cache.cluster.monitoring.traffic",
    "cache.cluster.monitoring.words",
    "cache.cluster.placement.table",
    "cache.cluster.membership.join_messages",
    "cache.cluster.membership.join_requests",
    "cache.cluster.client.messages",
    "cache.cluster.membership.messages",
    "cache.cluster.replication.read_messages",
    "cache.cluster.replication.messages",
    "cache.cluster.net.greetings",
    "cache.cluster.raft.calls",
    "cache.cluster.raft.changes",
    "cache.cluster.raft.consensus",
    "cache.cluster.raft.election",
    "cache.cluster.raft.following",
    "cache.cluster.raft.leadership",
    "cache.cluster.raft.log",
    "cache.cluster.raft.messages",
    "cache.cluster.raft.outputs",
    "cache.cluster.raft.progress",
    "cache.cluster.raft.replica",
    "cache.cluster.raft.sessions",
    "cache.cluster.raft.status",
    "cache.cluster.raft.voters",
    "cache.cluster.raft.founding",
    "cache.cluster.client.near_settings",
    "cache.values.remote_errors",
    "cache.cluster.net.handshake",
    "cache.cluster.net.throughput",
    "cache.cluster.net.frames",
    "cache.cluster.net.messages",
    "cache.cluster.membership.packets",
    "cache.backends.local.eviction",
    "cache.backends.local.store",
    "cache.cluster.raft.storage.records",
    "cache.runtime.outages",
    "cache.store.addresses",
    "cache.store.operation",
    "cache.store.policies",
    "cache.store.records",
    "cache.store.settings",
    "cache.store.stating",
    "cache.testing.proxy.shaping",
    "cache.testing.proxy.toxics",
    "cache.testing.timeline",
)
"""Modules (or whole packages) that take time and randomness as arguments and do no I/O."""

IMPURE_IMPORTS: Final = frozenset(
    {"asyncio", "os", "random", "secrets", "socket", "ssl", "threading", "time", "uuid"}
)
"""Not for pure modules, apart from `from random import Random`: the type of an argument."""

TASK_MAKERS: Final[Mapping[str, str]] = {
    "cache.runtime.scope": "every other task is made by Scope.spawn",
    "cache.cluster.hosting.member_part": "its start and its close after a remote drain end its scope",
    "cache.cluster.client.endpoint": "one task closes the scope when its loop ends",
    "cache.runtime.background": "a call belongs to its waiting thread; the end of the loop ends them all",
    "cache.features.drivers": "`Tasks` owns the tasks of a backend, which has no single loop",
    "cache.consistent.host_log": "one task closes the scope, because no member does",
    "cache.database.postgres.watch": "a call outlives its cancelled caller; close() waits",
    "cache.runtime.shared_call": "the last caller to leave cancels the run",
    "cache.decorator.tasks": "a reload outlives the caller that got the stale value; close() ends all",
    "cache.testing.sim.world": "tasks of simulated processes are ended by the world",
}
"""Modules that may create tasks outside a TaskGroup, each with its reason."""

RECEIVE_THEIR_MAKER: Final[Mapping[str, str]] = {
    "cache.api": "a pipeline queues the calls of its cache",
    "cache.openings.private_member": "its backend starts it",
    "cache.cluster.hosting.work_link": "the page on jobs is an app of that link",
    "cache.cluster.client.member_backend": "the counts of topics are fetched through their backend",
    "cache.durable.app": "its bridge starts it for a blocking submit",
    "cache.durable.worker.runner": "an execution reports to its `Host`",
    "cache.features.loads.loader": "a waiter is the slow path of its load",
    "cache.store.member_rows": "records and logs are views of their shard",
    "cache.sync": "a mapping is a view of its cache",
    "cache.cluster.membership.discovery": "a presence receives the frozen settings that make it",
    "cache.cluster.config.siblings": "so does that of siblings",
    "cache.testing": "simulated tasks, processes and proxied connections know their container",
}
"""Modules that may pass `self` to a constructor, each with its reason."""

VAGUE_OPENING: Final = re.compile(r"(What|Who|Whoever|Of|As)\b")

FUNCTION_LINES_MAX: Final = 60

SLEEPING_TESTS: Final[Mapping[str, str]] = {
    "tests.integration.others.drivers.users.rounds": "nine loads share the processor",
    "tests.unit.testing": "a sleep in the simulator is virtual, and the subject",
    "tests.integration.durable": "`until` polls other processes; a task's effect takes real time",
    "tests.integration.contract.features.conftest": "`until` polls other processes",
    "tests.integration.host.workers": "`until` polls a condition that another process makes true",
    "tests.integration.host.test_turns": "it counts the work in each turn of the loop",
    "tests.integration.systems.test_jobs": "tasks hang or beat, and only a pause shows that one has ended",
    "tests.integration.host.test_files": "a lifetime passes on the real clock, and a look would renew it",
    "tests.integration.cluster.test_repeated_writes": "a pause in the simulator paces the load",
    "tests.integration.cluster.test_clients": "`until` polls other processes; a load outlasts a real timer",
    "tests.integration.cluster.test_detours": "a pause in the simulator paces the load",
    "tests.integration.cluster.test_calls": "a virtual pause stands for slow work",
    "tests.integration.cluster.test_local_reads": "a pause in the simulator paces the load",
    "tests.integration.cluster.test_near_cache": "a virtual pause stands for slow work",
    "tests.integration.cluster.test_stores": "a virtual pause stands for slow work",
    "tests.integration.cluster.test_streams": "a virtual pause stands for slow work",
    "tests.integration.redis_port.test_resp_transactions": "a virtual pause stands for slow work",
    "tests.integration.faults.caller": "a pause paces the load of a real worker",
    "tests.support.simulations": "loads and faults are paced by pauses, which are virtual in the simulator",
}

OF_ONE_SYSTEM: Final = frozenset(
    {
        "platform",
        "fork",
        "geteuid",
        "pread",
        "pwrite",
        "fsync",
        "fdatasync",
        "mkfifo",
        "killpg",
        "sysconf",
    }
    | {
        "O_NOFOLLOW",
        "O_NONBLOCK",
        "O_CLOEXEC",
        "sched_yield",
        "sched_getaffinity",
        "statvfs",
        "waitid",
    }
)

KNOW_THE_SYSTEM: Final[Mapping[str, str]] = {
    "cache.runtime.system": "that is its job",
    "cache.cluster.hosting": "Windows refuses a host's member",
    "cache.daemon": "and its process",
    "cache.durable.ready": "Windows refuses the task that runs a command",
    "cache.testing.worlds.lan": "network namespaces are Linux's",
    "cache.upgrades.dumps": "that release had no siblings on Windows",
}
"""Modules that may use `OF_ONE_SYSTEM`, each with its reason."""

HEAVY_LIBRARIES: Final = (
    "aiohttp",
    "click",
    "dns",
    "hiredis",
    "prometheus_client",
    "psycopg",
    "redis",
    "uvloop",
)
"""Not loaded by the names of `cache.cluster`: an application pays for them when it uses them."""


# -- sources -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Source:
    """One module: its dotted name and its text."""

    name: str
    text: str
    is_package: bool = False

    @property
    def tree(self) -> ast.Module:
        return _parse(self.text, self.name)[0]

    @property
    def nodes(self) -> list[ast.AST]:
        return _parse(self.text, self.name)[1]

    def at(self, node: ast.AST, problem: str) -> str:
        return f"{self.name}:{getattr(node, 'lineno', 1)}: {problem}"


@lru_cache(maxsize=1)  # The trees of all files would slow every later garbage collection.
def _parse(text: str, name: str) -> tuple[ast.Module, list[ast.AST]]:
    tree = ast.parse(text, filename=name)
    return tree, list(ast.walk(tree))


def _load(folder: str) -> dict[str, Source]:
    sources: dict[str, Source] = {}
    for path in sorted((ROOT / folder).rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        is_package = parts[-1] == "__init__"
        name = ".".join(parts[:-1] if is_package else parts)
        sources[name] = Source(name, path.read_text("utf-8"), is_package)
    return sources


LIBRARY: Final = _load("cache")
TESTS: Final = _load("tests")


def _is_in(name: str, package: str) -> bool:
    return name == package or name.startswith(package + ".")


def _imports(source: Source) -> Iterator[tuple[ast.stmt, str, str]]:
    """Yield (statement, module, imported name or ""), those inside functions too."""
    for node in source.nodes:
        if isinstance(node, ast.Import):
            yield from ((node, alias.name, "") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node, node.module or "", alias.name) for alias in node.names)


def _functions(source: Source) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in source.nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


# -- rules: each yields one line of text per problem ---------------------------------------------


def constructors_do_not_receive_their_maker(source: Source) -> Iterator[str]:
    if any(_is_in(source.name, entry) for entry in RECEIVE_THEIR_MAKER):
        return
    for node in source.nodes:
        match node:
            case ast.Call(func=ast.Name(id=name)) if name.lstrip("_")[:1].isupper():
                given = (*node.args, *(keyword.value for keyword in node.keywords))
                if any(isinstance(one, ast.Name) and one.id == "self" for one in given):
                    yield source.at(node, f"{name} receives self; pass only what it uses")
            case _:
                pass


def docstrings_name_their_subject(source: Source) -> Iterator[str]:
    for node in source.nodes:
        match node:
            case ast.Expr(value=ast.Constant(value=str(text))) if VAGUE_OPENING.match(text):
                yield source.at(
                    node, f"begins with {text[:20]!r}; name the thing, then say what it does"
                )
            case _:
                pass


def check_import_circles(sources: Mapping[str, Source]) -> None:
    """Raise `CycleError` with a circle. Imports in functions and under `TYPE_CHECKING` count."""
    graph = {
        source.name: [
            f"{module}.{name}" if f"{module}.{name}" in sources else module
            for _, module, name in _imports(source)
            if (source.name, module) not in UPWARD_IMPORTS
        ]
        for source in sources.values()
    }
    TopologicalSorter(graph).prepare()


def pure_modules_do_no_io(source: Source) -> Iterator[str]:
    if not any(_is_in(source.name, entry) for entry in PURE):
        return
    for node, module, name in _imports(source):
        if module.partition(".")[0] in IMPURE_IMPORTS and (module, name) != ("random", "Random"):
            yield source.at(node, f"a pure module imports {module}; take the value as an argument")
    for walked in source.nodes:
        match walked:
            case ast.AsyncFunctionDef() | ast.Await() | ast.AsyncFor() | ast.AsyncWith():
                yield source.at(walked, "a pure module has no async; that is its shell's part")
            case ast.Call(func=ast.Name(id="hash" | "id" as name)):
                yield source.at(walked, f"{name}() differs between runs; use a stable key")
            case ast.For(iter=iterated) | ast.comprehension(iter=iterated) if _is_set(iterated):
                yield source.at(iterated, "the order of a set differs between runs; use sorted()")
            case _:
                pass


def _is_set(node: ast.expr) -> bool:
    match node:
        case ast.Set() | ast.SetComp():
            return True
        case ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
        case _:
            return False


def tasks_are_owned(source: Source) -> Iterator[str]:
    if source.name in TASK_MAKERS:
        return
    groups = {
        item.optional_vars.id
        for node in source.nodes
        if isinstance(node, ast.AsyncWith)
        for item in node.items
        if isinstance(item.optional_vars, ast.Name)
        and ast.unparse(item.context_expr).endswith("TaskGroup()")
    }
    for node in source.nodes:
        match node:
            case ast.Call(func=ast.Attribute(value=owner, attr="create_task" | "ensure_future")):
                if not (isinstance(owner, ast.Name) and owner.id in groups):
                    yield source.at(node, "a task outside a TaskGroup; use Scope.spawn")
            case ast.Call(func=ast.Name(id="create_task" | "ensure_future")):
                yield source.at(node, "a task outside a TaskGroup; use Scope.spawn")
            case _:
                pass


def functions_are_short(source: Source) -> Iterator[str]:
    for function in _functions(source):
        first = function.body[0]
        start = function.lineno
        lines = (function.end_lineno or start) - start + 1
        if ast.get_docstring(function, clean=False) is not None:
            lines -= (first.end_lineno or first.lineno) - first.lineno + 1
        if lines > FUNCTION_LINES_MAX:
            yield source.at(function, f"{function.name}: {lines} lines, over {FUNCTION_LINES_MAX}")


def only_one_package_knows_the_system(source: Source) -> Iterator[str]:
    if any(_is_in(source.name, entry) for entry in KNOW_THE_SYSTEM):
        return
    for node in source.nodes:
        match node:
            case ast.Attribute(value=ast.Name(id="os" | "sys"), attr=name) if name in OF_ONE_SYSTEM:
                yield source.at(
                    node, f"Windows or macOS differs in {name}; use cache.runtime.system"
                )
            case ast.Import(names=[ast.alias(name="fcntl" | "resource" | "pwd" as name)]):
                yield source.at(node, f"Windows lacks {name}; use cache.runtime.system")
            case _:
                pass


def packages_only_reexport(source: Source) -> Iterator[str]:
    if not source.is_package:
        return
    for node in source.tree.body:
        match node:
            case ast.Import() | ast.ImportFrom() | ast.Expr(value=ast.Constant(value=str())):
                continue
            case ast.Assign(targets=[ast.Name(id="__all__" | "__version__")]):
                continue
            case ast.AnnAssign(target=ast.Name(id="__all__" | "__version__")):
                continue
            case ast.If(test=ast.Name(id="TYPE_CHECKING")):
                continue
            case ast.Assign(value=ast.Call(func=ast.Name(id="lazily"))):
                continue
            case _:
                yield source.at(node, "an __init__.py only re-exports; move this into a module")


def modules_hold_no_state(source: Source) -> Iterator[str]:
    for node in source.tree.body:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                annotation = ""
            case ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value):
                annotation = ast.unparse(node.annotation)
            case _:
                continue
        constant = "Final" in annotation or "Mapping" in annotation or name == "__all__"
        if _is_mutable(value) and not constant:
            yield source.at(
                node, f"{name} is mutable at module level; make it Final, or an attribute"
            )


def _is_mutable(node: ast.expr) -> bool:
    match node:
        case ast.List() | ast.Dict() | ast.Set() | ast.ListComp() | ast.DictComp() | ast.SetComp():
            return True
        case ast.Call(func=ast.Name(id="list" | "dict" | "set" | "defaultdict" | "deque")):
            return True
        case _:
            return False


def loggers_are_guarded(source: Source) -> Iterator[str]:
    for node in source.tree.body:
        if isinstance(node, ast.Assign) and "getLogger" in ast.unparse(node.value):
            yield source.at(node, "an application's filter can raise here; use GuardedLogger")


def no_test_sleeps(source: Source) -> Iterator[str]:
    if any(_is_in(source.name, entry) for entry in SLEEPING_TESTS):
        return
    for node, module, name in _imports(source):
        if module in {"time", "asyncio"} and name == "sleep":
            yield source.at(node, "imports sleep; wait for a condition with a deadline")
    for walked in source.nodes:
        match walked:
            case ast.Call(
                func=ast.Attribute(value=ast.Name(id="asyncio"), attr="sleep"),
                args=[ast.Constant(value=0)],
            ):
                continue  # gives the loop one turn, waits for no time
            case ast.Call(func=ast.Attribute(value=ast.Name(id="time" | "asyncio"), attr="sleep")):
                yield source.at(walked, "sleeps; advance the clock, or wait for a condition")
            case _:
                pass


Rule = Callable[[Source], Iterator[str]]

LIBRARY_RULES: Final[tuple[Rule, ...]] = (
    constructors_do_not_receive_their_maker,
    docstrings_name_their_subject,
    pure_modules_do_no_io,
    tasks_are_owned,
    functions_are_short,
    packages_only_reexport,
    only_one_package_knows_the_system,
    modules_hold_no_state,
    loggers_are_guarded,
)
TEST_RULES: Final[tuple[Rule, ...]] = (
    no_test_sleeps,
    functions_are_short,
    docstrings_name_their_subject,
)


@cache
def _problems(*, in_tests: bool) -> Mapping[Rule, list[str]]:
    """Apply all rules to one file after the other, so that each file is parsed once."""
    sources, rules = (TESTS, TEST_RULES) if in_tests else (LIBRARY, LIBRARY_RULES)
    problems: dict[Rule, list[str]] = {rule: [] for rule in rules}
    for source in sources.values():
        for rule in rules:
            problems[rule] += rule(source)
    return problems


# -- tests ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("rule", LIBRARY_RULES, ids=lambda rule: rule.__name__)
def test_library_keeps_the_rule(rule: Rule) -> None:
    """The rules of the style that a machine can check."""
    problems = _problems(in_tests=False)[rule]

    assert not problems, "\n" + "\n".join(problems)


@pytest.mark.parametrize("rule", TEST_RULES, ids=lambda rule: rule.__name__)
def test_tests_keep_the_rule(rule: Rule) -> None:
    """Tests never sleep, their functions are short, and their docstrings name their subject."""
    problems = _problems(in_tests=True)[rule]

    assert not problems, "\n" + "\n".join(problems)


LONG_FUNCTION: Final = "def f():\n    '''One\n    line.'''\n" + "    x = 1\n" * FUNCTION_LINES_MAX

PLANTED: Final[tuple[tuple[Rule, str, str], ...]] = (
    (
        constructors_do_not_receive_their_maker,
        "cache.cluster.hosting.services",
        "Sender(service=self)",
    ),
    (docstrings_name_their_subject, "cache.errors", "x = 1\n'What is told.'"),
    (pure_modules_do_no_io, "cache.cluster.placement.quorum", "import time"),
    (pure_modules_do_no_io, "cache.cluster.placement.quorum", "from random import random"),
    (pure_modules_do_no_io, "cache.cluster.net.frames", "async def f(): pass"),
    (pure_modules_do_no_io, "cache.cluster.membership.swim", "x = hash('a')"),
    (pure_modules_do_no_io, "cache.cluster.membership.swim", "x = [a for a in {1, 2}]"),
    (tasks_are_owned, "cache.cluster.hosting.services", "asyncio.create_task(f())"),
    (tasks_are_owned, "cache.cluster.hosting.services", "ensure_future(f())"),
    (functions_are_short, "cache.errors", LONG_FUNCTION),
    (modules_hold_no_state, "cache.errors", "registry: dict[str, int] = {}"),
    (modules_hold_no_state, "cache.errors", "seen = set()"),
    (no_test_sleeps, "tests.unit.test_it", "import asyncio\nasyncio.sleep(0.1)"),
    (no_test_sleeps, "tests.unit.test_it", "from time import sleep"),
)


@pytest.mark.parametrize(("rule", "name", "text"), PLANTED)
def test_rule_reports_a_planted_violation(rule: Rule, name: str, text: str) -> None:
    """A rule that cannot fail is a defect."""
    assert list(rule(Source(name, text)))


def test_imports_form_no_circle() -> None:
    check_import_circles(LIBRARY)


def test_a_planted_import_circle_is_reported() -> None:
    texts = {"a": "if TYPE_CHECKING:\n from b import B", "b": "def f():\n import a"}

    with pytest.raises(CycleError):
        check_import_circles({name: Source(name, text) for name, text in texts.items()})


def test_no_two_classes_share_a_name() -> None:
    names = Counter(
        node.name
        for source in LIBRARY.values()
        for node in source.tree.body
        if isinstance(node, ast.ClassDef)
    )

    assert TWINS == {name for name, count in names.items() if count > 1}


def test_the_member_constructs_no_service() -> None:
    """`services.py` does that. The member makes only its own state, and handles."""
    own = "AsyncExitStack Finder GuardedLogger LoopGuard Metrics NodeContext Processors Scope Services"
    handles = "Observer RemoteMember"
    made = {
        node.func.id
        for node in LIBRARY["cache.cluster.hosting.member_part"].nodes
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
        if node.func.id[0].isupper() and not node.func.id.endswith("Error")
    }

    assert set() == made.difference(own.split(), handles.split())


def test_the_tables_name_modules_that_exist() -> None:
    tables = (*PURE, *TASK_MAKERS, *RECEIVE_THEIR_MAKER)
    tables += tuple(name for pair in UPWARD_IMPORTS for name in pair)

    assert [] == [name for name in tables if name not in LIBRARY]


def test_rule_reports_code_in_a_package() -> None:
    """An `__init__.py` only re-exports."""
    assert list(
        packages_only_reexport(Source("cache.backends.local", "class Cache: ...", is_package=True))
    )


ALLOWED: Final[tuple[tuple[Rule, str, str], ...]] = (
    (pure_modules_do_no_io, "cache.cluster.ids", "from random import Random"),
    (
        tasks_are_owned,
        "cache.testing.cluster",
        "async def f():\n async with asyncio.TaskGroup() as group:\n  group.create_task(g())",
    ),
    (functions_are_short, "cache.errors", LONG_FUNCTION.removesuffix("    x = 1\n")),
    (modules_hold_no_state, "cache.errors", "codes: Final = {1: 'one'}"),
    (no_test_sleeps, "tests.unit.test_it", "asyncio.sleep(0)"),
)


@pytest.mark.parametrize(("rule", "name", "text"), ALLOWED)
def test_rule_accepts_what_it_should(rule: Rule, name: str, text: str) -> None:
    """The border of each rule, from the other side."""
    assert list(rule(Source(name, text))) == []


def test_every_name_in_all_exists() -> None:
    """A name is public only if it is in an `__init__.__all__`, and then it is there."""
    missing = [
        f"{name}.{public}"
        for name, source in LIBRARY.items()
        if source.is_package
        for public in getattr(importlib.import_module(name), "__all__", ())
        if not hasattr(importlib.import_module(name), public)
    ]

    assert missing == []


def test_importing_the_package_loads_nothing_heavy() -> None:
    """`import cache` stays cheap: what only some applications use is imported where it is used."""
    program = f"import sys; from cache.cluster import *; print(*({{*{HEAVY_LIBRARIES}}} & {{*sys.modules}}))"

    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT
    )

    assert done.stdout.strip() == ""


def test_the_cluster_package_imports_its_modules_on_first_use() -> None:
    program = "import sys, cache.cluster; print(*(m for m in sys.modules if 'cache.cluster.' in m))"

    loaded = subprocess.check_output([sys.executable, "-c", program], text=True, cwd=ROOT)

    assert loaded.strip() == ""
