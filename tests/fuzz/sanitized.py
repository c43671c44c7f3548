"""Feeds the compiled core under AddressSanitizer and UndefinedBehaviorSanitizer: `./task fuzz-core`.

It compiles a copy of the package with GCC. Then it runs the tests of the twins with more examples, and the
fuzzer. Python allocates with `malloc`, because the sanitizer cannot see into Python's own allocator.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from cache.native.building import build

ROOT: Final = Path(__file__).resolve().parents[2]
FLAGS: Final = ("-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-g", "-O1")
OPTIONS: Final = "detect_leaks=0:quarantine_size_mb=16"
"""Python leaks at exit, so the tests count references instead. The fuzzer limits the growth of memory."""


def find_runtime() -> str | None:
    """Return the path of the sanitizer's library, or None if it is missing."""
    if shutil.which("cc") is None:
        return None
    path = subprocess.check_output(["cc", "-print-file-name=libasan.so"], text=True).strip()
    return path if Path(path).is_absolute() else None


def main() -> int:
    """Run the command line; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz.sanitized")
    parser.add_argument("--examples", default="2000", help="of each Hypothesis test")
    parser.add_argument("--inputs", default="200000", help="of the fuzzer")
    arguments = parser.parse_args()
    if (runtime := find_runtime()) is None:
        sys.stdout.write("SKIPPED: there is no GCC with AddressSanitizer\n")
        return 0
    tests = ["tests/unit/native", "--ignore=tests/unit/native/test_building.py"]
    commands = (
        ["-c", "import cache; assert cache.accelerated"],
        # The sanitizer writes its report to the file descriptor, which pytest must not capture.
        ["-m", "pytest", "-q", "--capture=sys", "--timeout=0", *tests],
        ["-m", "tests.fuzz.run", "--inputs", arguments.inputs],
    )
    with tempfile.TemporaryDirectory(prefix="sanitized-") as name:
        copy = Path(name)
        for part in ("cache", "tests"):
            shutil.copytree(ROOT / part, copy / part, ignore=shutil.ignore_patterns("corpus"))
        (copy / "tests/fuzz/corpus").symlink_to(ROOT / "tests/fuzz/corpus")  # Findings stay.
        shutil.copy(ROOT / "pyproject.toml", copy)
        build(copy / "cache/native", FLAGS)
        environment = os.environ | {
            "ASAN_OPTIONS": OPTIONS,
            "CACHEGRID_PURE": "0",
            "HYPOTHESIS_EXAMPLES": arguments.examples,
            "LD_PRELOAD": runtime,
            "PYTHONMALLOC": "malloc",
            "PYTHONPATH": name,
        }
        for command in commands:
            if subprocess.call([sys.executable, *command], cwd=copy, env=environment):
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
