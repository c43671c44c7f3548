"""Random faults over many seeds: `python -m tests.simulations.campaign --seeds 300 --jobs 2`.

Each seed is one run: a schedule of faults is drawn (`schedule.py`), happens to a simulated cluster under load
(`nemesis.py`, `load.py`), then everything is undone (*safety phase* over), the cluster has to become one
again within `LIVENESS_BOUND` (*liveness phase*), and the history is checked (`checkers.py`).

A failing seed is shrunk to the fewest faults that still fail, and written to a file that
`--replay FILE` runs again.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from types import MappingProxyType
from typing import Any, Final

from cache.errors import CacheError
from cache.testing.cluster import TestCluster
from cache.testing.running import run_cluster
from tests.simulations.campaign.checkers import check_digests
from tests.simulations.campaign.clients import Clients
from tests.simulations.campaign.features import (
    CROWDS,
    NAMES,
    PIPELINES,
    ROWS,
    Features,
    draw_features,
)
from tests.simulations.campaign.groups.run import run_groups, settings_of
from tests.simulations.campaign.groups.schedule import CONSISTENT, draw_groups
from tests.simulations.campaign.history import History
from tests.simulations.campaign.ledgers import SETUP, Ledgers
from tests.simulations.campaign.load import Load
from tests.simulations.campaign.near import NEAR, draw_near, run_near
from tests.simulations.campaign.nemesis import Nemesis
from tests.simulations.campaign.outside import Impatient, Outside
from tests.simulations.campaign.raft import RAFT, draw_raft, run_raft
from tests.simulations.campaign.result import Result
from tests.simulations.campaign.schedule import Schedule, draw, draw_severed, parse
from tests.simulations.campaign.siblings import SIBLINGS, SiblingLoad, siblings_settings
from tests.simulations.campaign.tight import TIGHT, Tight, draw_tight, tight_settings

LIVENESS_BOUND: Final = 60.0
"""Virtual seconds after the last fault within which all members agree and all replicas are complete."""

EQUAL_BOUND: Final = 10.0
"""Virtual seconds after convergence within which all replicas are equal."""

RUN_LIMIT: Final = 3600.0
"""Most virtual seconds of a run, besides the time that its schedule spends idle."""

SAMPLE_INTERVAL: Final = 0.1
CALM_BEFORE_END: Final = 0.3
LOAD_PACE: Final = 0.06
"""Seconds between two writes of one client, at most."""


Bind = Callable[[TestCluster, History], Clients]


Work = Callable[[Result], None]
"""Runs a schedule and fills in its result. An exception is a violation."""


def _on_cluster(
    run: Callable[[TestCluster, Result], Awaitable[None]], settings: Mapping[str, Any]
) -> Work:
    # Any: fields of ClusterConfig
    def work(result: Result) -> None:
        trace = run_cluster(
            lambda cluster: run(cluster, result),
            size=result.schedule.size,
            seed=result.schedule.seed,
            limit=RUN_LIMIT + result.schedule.config.get("idle", 0),
            **settings,
        )
        result.trace = trace or ""

    return work


def _clients(schedule: Schedule, bind: Bind, settings: Mapping[str, Any]) -> Work:
    # Any: fields of ClusterConfig
    return _on_cluster(partial(_run, bind), {**settings, **schedule.config})


def _entries(schedule: Schedule) -> Work:
    def bind(cluster: TestCluster, history: History) -> Clients:
        return Load(cluster, history, schedule.seed, pace=LOAD_PACE)

    return _clients(schedule, bind, {})


def _outside(schedule: Schedule) -> Work:
    def bind(cluster: TestCluster, history: History) -> Clients:
        return Outside(cluster, history, schedule.seed, pace=LOAD_PACE)

    return _clients(schedule, bind, {})


def _impatient(schedule: Schedule) -> Work:
    """The members time out long before their clients, so many writes become overdue."""
    timeout = Random(f"impatient/{schedule.seed}").choice((0.1, 0.3, 0.75))
    bind = partial(Impatient, seed=schedule.seed, pace=LOAD_PACE)
    return _clients(schedule, bind, {"operation_timeout": timeout})


def _tight(schedule: Schedule) -> Work:
    bind = partial(Tight, seed=schedule.seed, pace=LOAD_PACE)
    return _clients(schedule, bind, tight_settings(schedule.seed))


def _siblings(schedule: Schedule) -> Work:
    bind = partial(SiblingLoad, seed=schedule.seed, pace=LOAD_PACE)
    return _clients(schedule, bind, siblings_settings(schedule.seed))


def _ledgers(schedule: Schedule) -> Work:
    def bind(cluster: TestCluster, history: History) -> Clients:
        return Ledgers(cluster, history, schedule.seed, LOAD_PACE)

    return _clients(schedule, bind, {"setup": SETUP})


def _features(schedule: Schedule) -> Work:
    return _only(draw_features(schedule.seed), schedule)


def _only(names: Sequence[str], schedule: Schedule) -> Work:
    features = Features(names, schedule.seed, faults=schedule.faults)

    def bind(cluster: TestCluster, history: History) -> Clients:
        return features.bind(cluster, history, LOAD_PACE)

    return _clients(schedule, bind, features.settings())


def _consistent(schedule: Schedule) -> Work:
    return _on_cluster(run_groups, settings_of(schedule))


LOADS: Final[Mapping[str, Callable[[Schedule], Work]]] = MappingProxyType(
    {
        "entries": _entries,
        "severed": _entries,
        "outside": _outside,
        "impatient": _impatient,
        TIGHT: _tight,
        SIBLINGS: _siblings,
        "ledgers": _ledgers,
        "features": _features,
        CONSISTENT: _consistent,
        NEAR: lambda schedule: _on_cluster(run_near, schedule.config),
        RAFT: lambda _: run_raft,
        **{name: partial(_only, (name,)) for name in (*NAMES, CROWDS, PIPELINES, ROWS)},
    }
)
"""Factories of `Work`, by load name. "features" draws a mix of features; "consistent" uses Raft groups."""


def draw_for(load: str, seed: int) -> Schedule:
    """Draw a schedule for a load."""
    own = {
        CONSISTENT: draw_groups,
        NEAR: draw_near,
        RAFT: draw_raft,
        "severed": draw_severed,
        TIGHT: draw_tight,
    }
    if draw_own := own.get(load):
        return draw_own(seed)
    drawn = replace(draw(seed), load=load)
    return drawn.undivided() if load in (CROWDS, PIPELINES, ROWS) else drawn


REPEATED_PART: Final = 100
"""Every n-th seed runs twice, to compare the traces."""

SHRINK_RUNS_MAX: Final = 120


def run_schedule(schedule: Schedule) -> Result:
    """Run one schedule in the simulator and check its history."""
    result = Result(schedule)
    work = LOADS[schedule.load](schedule)
    try:
        work(result)
    except Exception as error:  # noqa: BLE001  (whatever stops a run is a violation)
        result.violations.append(_describe(error))
    return result


def run_seed(load: str, seed: int) -> Result:
    """Draw a schedule for a load, and run it."""
    return run_schedule(draw_for(load, seed))


def _describe(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {error}"


async def _run(bind: Bind, cluster: TestCluster, result: Result) -> None:
    history = History()
    load = bind(cluster, history)
    nemesis = Nemesis(cluster, result.schedule, history, load)
    sampling = True

    async def sample() -> None:
        while sampling:
            await _sample(cluster, history)
            await cluster.sleep(SAMPLE_INTERVAL)

    async with asyncio.TaskGroup() as group:
        group.create_task(load.run(), name="load")
        group.create_task(sample(), name="sample")
        await nemesis.run()
        await cluster.sleep(CALM_BEFORE_END)
        load.stop()
        sampling = False
    await cluster.wait_for_convergence(timeout=LIVENESS_BOUND)
    nemesis.close_division()
    await _wait_for_equal_copies(cluster)
    result.violations += await load.check()
    config = result.schedule.config
    has_lower_quorum = config.get("write_quorum") not in (None, config.get("replica_count"))
    if has_lower_quorum or result.schedule.load == ROWS:
        # A check may write or load. A quorum's write and a load return before all backups have them.
        await _wait_for_equal_copies(cluster)
    result.violations += await compare_copies(cluster)
    result.violations += await _check_losses(cluster, nemesis)
    result.counts, result.faults, result.skipped = load.counts(), nemesis.done, nemesis.skipped


async def _wait_for_equal_copies(cluster: TestCluster) -> None:
    async def are_equal() -> bool:
        return not await compare_copies(cluster)

    await cluster.eventually(are_equal, within=EQUAL_BOUND, what="equal copies")


async def compare_copies(cluster: TestCluster) -> list[str]:
    """Return a violation for each partition whose replicas differ."""
    for_all = [await member.inspect("digests") for member in cluster.members]
    return check_digests(
        {p: (count, digest) for p, (count, digest) in one.items()} for one in for_all
    )


async def _sample(cluster: TestCluster, history: History) -> None:
    for member in cluster.members:
        try:
            rows = (await member.inspect("table"))["rows"]
        except CacheError:
            continue
        for partition, (epoch, replicas, _) in enumerate(rows):
            if replicas:
                history.ownership.setdefault((partition, epoch), {})[replicas[0]] = None


async def _check_losses(cluster: TestCluster, nemesis: Nemesis) -> list[str]:
    """Every member reports the destroyed partitions as lost, and no others unless there was a split."""
    if any(kind in nemesis.done for kind in ("join", "restart", "drain", "pause")):
        return []  # A member that joined later cannot know, and a stalled one may have missed a table.
    expected = sorted(nemesis.expected_lost)
    violations = []
    for member in cluster.members:
        reported = sorted(await member.inspect("lost"))
        wrong = reported != expected if not nemesis.history.divided else False
        if wrong or not set(expected) <= set(reported):
            violations.append(f"{member} reports {reported} as lost, destroyed were {expected}")
    return violations


def shrink(schedule: Schedule) -> Schedule:
    """Return a schedule with as few of the faults as still fail.

    Source: delta debugging, Zeller & Hildebrandt 2002, without its complements.
    """
    runs, size = 0, max(1, len(schedule.faults) // 2)
    while size:
        start, removed = 0, False
        while start < len(schedule.faults) and runs < SHRINK_RUNS_MAX:
            smaller = schedule.without(start, size)
            runs += 1
            if run_schedule(smaller).violations:
                schedule, removed = smaller, True
            else:
                start += size
        if not removed or size > len(schedule.faults):
            size //= 2
    return schedule


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the campaign; return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=20, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--stop", action="store_true", help="end at the first failure, unshrunk")
    parser.add_argument("--load", choices=sorted(LOADS), default="entries", help="what clients do")
    parser.add_argument("--replay", type=Path, help="run this schedule instead")
    parser.add_argument("--trace", action="store_true", help="print the hash of each trace")
    parser.add_argument("--out", type=Path, default=Path(), help="folder for failing schedules")
    options = parser.parse_args(arguments)
    logging.disable(logging.CRITICAL)  # Warnings about dead peers are expected.
    if options.replay is not None:
        schedules = [parse(options.replay.read_text())]
    else:
        schedules = [draw_for(options.load, options.first + n) for n in range(options.seeds)]
    started = time.monotonic()
    if options.stop:
        return _run_until_failure(schedules)
    results = _run_all(schedules, options.jobs)
    failed = [result for result in results if result.violations]
    for result in failed:
        _report_failure(result, options.out, replayed=options.replay)
    if options.trace:
        for result in results:
            print(f"{result.schedule.seed} {result.trace}")
    _summarize(results, time.monotonic() - started)
    print(f"{len(failed)} failed")
    return 1 if failed else 0


def _run_all(schedules: Sequence[Schedule], jobs: int) -> list[Result]:
    if jobs == 1:
        return list(map(run_twice, schedules))
    with ProcessPoolExecutor(jobs, initializer=_collect_rarely) as pool:
        return list(pool.map(run_twice, schedules, chunksize=4))


def _collect_rarely() -> None:
    """Save a fifth of a worker's time, which the garbage collector would take."""
    gc.freeze()
    gc.set_threshold(50_000)


def _run_until_failure(schedules: Sequence[Schedule]) -> int:
    for schedule in schedules:
        if violations := run_schedule(schedule).violations:
            print(f"FAILED seed {schedule.seed}: {violations[0]}")
            return 1
    return 0


def run_twice(schedule: Schedule) -> Result:
    """Run a schedule, one in `REPEATED_PART` twice: the trace has to be the same."""
    logging.disable(logging.CRITICAL)
    result = run_schedule(schedule)
    if schedule.seed % REPEATED_PART == 0:
        again = run_schedule(schedule)
        if again.trace != result.trace:
            result.violations.append(f"the traces differ: {result.trace} and {again.trace}")
    return result


def _report_failure(result: Result, folder: Path, *, replayed: Path | None) -> None:
    seed = result.schedule.seed
    print(f"FAILED seed {seed}:", file=sys.stderr)
    for violation in result.violations[:5]:
        print(f"  {violation}", file=sys.stderr)
    if replayed is None:
        path = folder / f"seed-{seed}.faults"
        folder.mkdir(parents=True, exist_ok=True)
        path.write_text(str(shrink(result.schedule)))
        print(f"replay: python -m tests.simulations.campaign --replay {path}", file=sys.stderr)


def _summarize(results: Sequence[Result], seconds: float) -> None:
    totals: dict[str, Counter[str]] = {name: Counter() for name in ("counts", "faults", "skipped")}
    for result in results:
        for name, counter in totals.items():
            counter.update(getattr(result, name))
    print(f"{len(results)} schedules in {seconds:.1f} s")
    for name, title in (
        ("counts", "operations"),
        ("faults", "faults"),
        ("skipped", "not possible"),
    ):
        figures = ", ".join(f"{key} {count:,}" for key, count in sorted(totals[name].items()))
        print(f"{title}: {figures}")
