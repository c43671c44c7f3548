"""Measures the cost of imports beside `import redis.asyncio`: `python benchmarks/bench_import.py`.

Each import runs in a new interpreter with cached bytecode. Rounds alternate, and each figure is a median of
processor time, without the start of the interpreter.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
ROUNDS: Final = 5
RIVAL: Final = "import redis.asyncio"
STATEMENTS: Final = (
    RIVAL,
    "import cache",
    "import cache.cluster",
    "import cache; cache.open('local://')",
    "from cache.cluster import ClusterClient",
    "from cache.cluster import Node",
    "import cache; cache.open('cluster://siblings/shop')",
)


def seconds_of(statement: str) -> float:
    program = f"from time import process_time as now; t = now(); {statement}; print(now() - t)"
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    return float(
        subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=environment)
    )


def main() -> None:
    rounds = [{one: seconds_of(one) for one in STATEMENTS} for _ in range(ROUNDS + 1)]
    # The first round writes the bytecode.
    medians = {one: statistics.median(each[one] for each in rounds[1:]) for one in STATEMENTS}
    for statement, seconds in medians.items():
        print(f"{statement:55}{seconds * 1000:7.1f} ms{seconds / medians[RIVAL]:7.2f} ×")


if __name__ == "__main__":
    main()
