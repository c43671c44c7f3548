"""Runs small worlds from a shell: `./task small-worlds -- --help`."""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections import Counter
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final

from tests.simulations.small_worlds.operations import Pair
from tests.simulations.small_worlds.running import explore
from tests.simulations.small_worlds.scene import Verdict
from tests.simulations.small_worlds.schedules import every, parse, spread

SHOWN_MAX: Final = 5
"""Kinds of failures whose first history is printed; the others are listed."""


class Report:
    """Counts failures by kind (setting, fault and pair of operations), and prints the first of each."""

    def __init__(self, only: Pair | None) -> None:
        self._only = only
        self._schedule_count = self._history_count = 0
        self._slowest = (0.0, "")
        self._failed: Counter[str] = Counter()
        self._first: dict[str, str] = {}

    def add(self, verdict: Verdict) -> None:
        """Count the verdict of a schedule."""
        schedule = verdict.schedule
        world = f"{schedule.setting}/{schedule.fault}"
        self._schedule_count += 1
        self._history_count += verdict.count
        seconds, call = verdict.slowest
        self._slowest = max(self._slowest, (seconds, f"{call} in {schedule}"))
        if verdict.error:
            self._fail(world, str(schedule), verdict.error)
        for found, what in ((verdict.wrong, ""), (verdict.failed, " fails")):
            for pair, history in found.items():
                if self._only in (None, pair):
                    name = "+".join(pair)
                    self._fail(f"{world}/{name}{what}", f"{schedule}/{name}", history)

    def _fail(self, kind: str, schedule: str, text: str) -> None:
        self._failed[kind] += 1
        if kind in self._first:
            return
        self._first[kind] = schedule
        if len(self._first) <= SHOWN_MAX:
            print(f"FAILED {schedule}\n{text}\nreplay: {_replay(schedule)}\n", flush=True)

    def end(self, seconds: float) -> int:
        """Print the summary; return the exit code."""
        for kind, count in self._failed.most_common():
            print(f"{kind}: {count} times, first: {_replay(self._first[kind])}")
        print(f"longest call: {self._slowest[0]:.2f} s, {self._slowest[1]}")
        histories = f"{self._history_count} histories of {self._schedule_count} schedules"
        print(f"{histories} in {seconds:.0f} s: {self._failed.total()} failed")
        return 1 if self._failed else 0


def _replay(schedule: str) -> str:
    return f"./task small-worlds -- --replay {schedule}"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run what the arguments ask for; return the exit code."""
    parser = argparse.ArgumentParser(
        prog="./task small-worlds --", description="Every small schedule on the real code."
    )
    parser.add_argument("--share", type=int, default=1, help="run one of so many schedules")
    parser.add_argument("--only", default="*", help="those that match, as maps/kill/*/present")
    parser.add_argument("--replay", help="one schedule as a failure prints it")
    parser.add_argument("--jobs", type=int, default=2, help="schedules at once")
    options = parser.parse_args(arguments)
    logging.disable(logging.CRITICAL)  # Warnings about dead peers are expected.
    only = None
    if options.replay is None:
        schedules = [s for s in every() if fnmatchcase(str(s), options.only)]
        schedules = spread(schedules, options.share)
    else:
        schedule, only = parse(options.replay)
        schedules = [schedule]
    report, began_at = Report(only), time.monotonic()
    explore(schedules, report.add, jobs=options.jobs)
    return report.end(time.monotonic() - began_at)


if __name__ == "__main__":
    sys.exit(main())
