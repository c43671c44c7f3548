"""Random faults over many seeds: `python -m tests.support.simulations.campaign --seeds 300 --jobs 2`.

Each seed draws a cluster and a schedule of faults, runs them in the simulator, and checks the history.
A failing seed is shrunk to the fewest faults that still fail, and written to a file for `--replay`.
"""

from __future__ import annotations

import argparse
import gc
import logging
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final

from cache.testing.running import run_cluster
from tests.support.simulations.campaign.groups.run import run_groups, settings_of
from tests.support.simulations.campaign.groups.schedule import CONSISTENT, draw_groups
from tests.support.simulations.campaign.maps.run import run_maps
from tests.support.simulations.campaign.maps.schedule import draw_maps
from tests.support.simulations.campaign.raft import RAFT, draw_raft, run_raft
from tests.support.simulations.campaign.result import Result
from tests.support.simulations.campaign.schedule import MAPS, Schedule, parse

RUN_LIMIT: Final = 3600.0
"""Most virtual seconds of a run, besides the time that its schedule spends idle."""

REPEATED_PART: Final = 100
"""Every n-th seed runs twice, to compare the traces."""

SHRINK_RUNS_MAX: Final = 40


def _run_consistent(result: Result) -> None:
    schedule = result.schedule
    trace = run_cluster(
        lambda cluster: run_groups(cluster, result),
        size=schedule.size,
        seed=schedule.seed,
        limit=RUN_LIMIT + schedule.config.get("idle", 0),
        **settings_of(schedule),
    )
    result.trace = trace or ""


LOADS: Final[Mapping[str, tuple[Callable[[int], Schedule], Callable[[Result], None]]]] = {
    MAPS: (draw_maps, run_maps),
    CONSISTENT: (draw_groups, _run_consistent),
    RAFT: (draw_raft, run_raft),
}
"""For each load: how it draws a schedule, and how it runs one."""


def run_schedule(schedule: Schedule) -> Result:
    """Run one schedule in the simulator and check its history."""
    result = Result(schedule)
    try:
        LOADS[schedule.load][1](result)
    except Exception as error:  # noqa: BLE001  (whatever stops a run is a violation)
        result.violations.append(_describe(error))
    return result


def run_seed(load: str, seed: int) -> Result:
    """Draw a schedule for a load, and run it."""
    return run_schedule(LOADS[load][0](seed))


def _describe(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {error}" + (
        f" from {error.__cause__!r}" if error.__cause__ else ""
    )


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
    parser = parser_of(__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--load", choices=sorted(LOADS), default=MAPS, help="what callers use")
    parser.add_argument("--replay", type=Path, help="run this schedule instead")
    parser.add_argument(
        "--story", action="store_true", help="print the faults, tables and calls of a replay"
    )
    options = parser.parse_args(arguments)
    if options.replay is None:
        seeds = range(options.first, options.first + options.seeds)
        return run_all([LOADS[options.load][0](seed) for seed in seeds], options)
    result = run_schedule(parse(options.replay.read_text()))
    for at, text in sorted(result.story, key=lambda one: one[0]) if options.story else ():
        print(f"{at:.4f} {text}")
    _report(result)
    return int(bool(result.violations))


def parser_of(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the options of `run_all`."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--stop", action="store_true", help="end at the first failure, unshrunk")
    parser.add_argument("--trace", action="store_true", help="print the hash of each trace")
    parser.add_argument("--out", type=Path, default=Path(), help="folder for failing schedules")
    return parser


def run_all(schedules: Sequence[Schedule], options: argparse.Namespace) -> int:
    """Run schedules, report each failure at once, and return the exit code."""
    started, results = time.monotonic(), []
    for result in _results(schedules, options.jobs):
        results.append(result)
        if options.trace:
            print(f"{result.schedule.seed} {result.trace}")
        if result.violations:
            _report(result)
            path = options.out / f"seed-{result.schedule.seed}.faults"
            options.out.mkdir(parents=True, exist_ok=True)
            path.write_text(str(result.schedule if options.stop else shrink(result.schedule)))
            print(
                f"replay: python -m tests.support.simulations.campaign --replay {path}",
                file=sys.stderr,
            )
            if options.stop:
                break
    _summarize(results, time.monotonic() - started)
    failed = sum(bool(result.violations) for result in results)
    print(f"{failed} failed")
    return int(failed > 0)


def _results(schedules: Sequence[Schedule], jobs: int) -> Iterator[Result]:
    if jobs == 1:
        yield from map(run_twice, schedules)
        return
    pool = ProcessPoolExecutor(jobs, initializer=prepare_process)
    try:
        yield from pool.map(run_twice, schedules, chunksize=4)
    finally:
        pool.shutdown(cancel_futures=True)


def prepare_process() -> None:
    """Silence the expected warnings, and save the fifth of the time that the garbage collector would take."""
    logging.getLogger().addHandler(logging.NullHandler())
    gc.freeze()
    gc.set_threshold(50_000)


def run_twice(schedule: Schedule) -> Result:
    """Run a schedule, one in `REPEATED_PART` twice: the trace has to be the same."""
    result = run_schedule(schedule)
    if schedule.seed % REPEATED_PART == 0:
        again = run_schedule(schedule)
        if again.trace != result.trace:
            result.violations.append(f"the traces differ: {result.trace} and {again.trace}")
    result.story.clear()
    gc.collect()  # The collector cannot see how much memory the stores of a run have.
    return result


def _report(result: Result) -> None:
    if result.violations:
        print(f"FAILED seed {result.schedule.seed}:", file=sys.stderr)
    for violation in result.violations[:5]:
        print(f"  {violation}", file=sys.stderr)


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
