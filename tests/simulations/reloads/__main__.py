"""Runs random reloads from a shell: `./task reloads -- --help`."""

from __future__ import annotations

import argparse
import os
import secrets
import shutil
import sys
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import Final

import cache.cluster.opened  # noqa: F401  (workers start faster when the library is imported before the fork)
from tests.simulations.reloads import outages, simulated
from tests.simulations.reloads.supervisor import LAYOUTS, SECRET_VARIABLE, Supervisor

SIMULATIONS: Final[Mapping[str, Callable[[int, Path, int], list[str]]]] = {
    "simulated": simulated.run,
    "settings": partial(simulated.run, is_unusual=True),
    "quorum": outages.run,
}


def main() -> int:
    """Run the seeds and layouts that the arguments name; return the exit code."""
    parser = argparse.ArgumentParser(
        prog="./task reloads --", description="Random reloads of workers."
    )
    layouts = [*LAYOUTS, *SIMULATIONS]
    parser.add_argument("--layouts", nargs="+", choices=layouts, default=layouts)
    parser.add_argument("--seeds", type=int, default=3, help="runs for each layout")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--reloads", type=int, default=10, help="reloads in each run")
    options = parser.parse_args()
    os.environ[SECRET_VARIABLE] = secrets.token_hex()
    failed = 0
    for seed, name in product(range(options.first, options.first + options.seeds), options.layouts):
        folder = Path(tempfile.mkdtemp(prefix="reloads-"))
        os.environ["XDG_RUNTIME_DIR"] = str(folder)
        if name in SIMULATIONS:
            found = SIMULATIONS[name](seed, folder, options.reloads)
        else:
            found = Supervisor(LAYOUTS[name], folder, Random(seed)).run(options.reloads)
        if found:
            failed += 1
            print(
                f"FAILED {name}, seed {seed}: see {folder / 'journal'}",
                *found[:3],
                sep="\n  ",
                flush=True,
            )
        else:
            print(f"ok {name}, seed {seed}", flush=True)
            shutil.rmtree(folder)
    print(f"{failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
