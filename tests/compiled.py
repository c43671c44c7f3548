"""Builds a copy of the package with compiled modules, and runs tests on it.

`./task test-accelerated` calls `python -m tests.compiled [pytest arguments]`. By default it runs the tests of
the compiled code (`PATHS`). Without a C compiler or Python's headers, it prints the reason and skips.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cache.accelerator import FOLDER, PURE_VARIABLE, TOO_NEW, too_new

ROOT: Final = Path(__file__).resolve().parents[1]

PATHS: Final = (
    "tests/unit/cluster/replication/test_owned_reads.py",
    "tests/integration/cluster/test_recent_reads.py",
    "tests/integration/structures/test_pipelines.py",
    "tests/contract/test_contract.py",
)
CHOSEN: Final = ("-k", "not contract or two or opened")
"""Selects two caches of the contract tests: a map of two members, and an opened cache."""


def missing() -> str:
    """Return the reason why compiling is impossible, or "" if it is possible."""
    if sys.version_info[:2] >= TOO_NEW:
        return too_new(sys.version_info[:2])
    compiler = (sysconfig.get_config_var("CC") or "cc").split()[0]
    headers = Path(sysconfig.get_path("include"), "Python.h")
    if shutil.which(compiler) is None:
        return f"there is no C compiler ({compiler})"
    if not headers.exists():
        return f"there are no headers of Python ({headers})"
    return ""


def copy_package(folder: Path) -> None:
    """Copy the package and its tests, without anything compiled."""
    ignored = shutil.ignore_patterns("__pycache__", FOLDER)
    for part in ("cache", "tests"):
        shutil.copytree(ROOT / part, folder / part, ignore=ignored)
    shutil.copy(ROOT / "pyproject.toml", folder)


def run(folder: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run Python on the copy in `folder`, and capture its output."""
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=environment(folder) | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )


def environment(folder: Path) -> dict[str, str]:
    """Return an environment in which `import cache` finds the copy and may use its compiled modules."""
    kept = {name: value for name, value in os.environ.items() if name != PURE_VARIABLE}
    return kept | {"PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": "1"}


def main(arguments: Sequence[str]) -> int:
    """Compile a copy and run tests on it; return the exit code."""
    if reason := missing():
        print(f"SKIPPED, nothing was tested compiled: {reason}")
        return 0
    with tempfile.TemporaryDirectory(prefix="compiled-") as name:
        folder = Path(name)
        copy_package(folder)
        shutil.copytree(ROOT / "benchmarks", folder / "benchmarks")  # Some tests run one.
        made = run(folder, "-m", "cache.compiling")
        says = run(folder, "-c", "import cache; print(cache.accelerated)")
        if says.stdout.strip() != "True":
            print(f"nothing was compiled: {made.stdout}{made.stderr}{says.stderr}")
            return 1
        chosen = [*arguments] or [*PATHS, *CHOSEN, "-n", "2"]
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *chosen]
        return subprocess.run(command, cwd=folder, env=environment(folder), check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
