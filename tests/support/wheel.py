"""Builds the source distribution and its wheel, installs that into a fresh environment, and runs tests on it.

The tests run in a folder without the package's source.

`python -m tests.support.wheel [pytest arguments]`, or `./task test-wheel`.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
TOOLS: Final = ("hiredis", "hypothesis", "pytest", "pytest-asyncio", "pytest-timeout", "redis")
TESTS: Final = (
    "-mnot slow",
    "tests/unit/values/test_codec.py",
    "tests/integration/cluster/test_crash.py",
)
FIRST_USE: Final = """
import os, cache
with cache.SyncCache.open(f"cluster://siblings/wheel?directory={os.getcwd()}/store") as shop:
    shop.set("key", 1)
    assert shop.get("key") == 1
"""


def check(folder: Path, tests: Sequence[str]) -> None:
    """Build, install and test in an empty folder; raise `CalledProcessError` on a failure."""
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}

    def run(python: str | Path, *arguments: str | Path, cwd: Path = folder) -> None:
        subprocess.run([python, *arguments], cwd=cwd, env=environment, check=True)

    run(sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", folder, cwd=ROOT)
    run(sys.executable, "-m", "pip", "wheel", "-qq", "--no-deps", *folder.glob("*.tar.gz"))
    (wheel,) = folder.glob("*-py3-none-any.whl")
    shutil.copytree(ROOT / "tests", folder / "tests")
    shutil.copy(ROOT / "pyproject.toml", folder)
    run(sys.executable, "-m", "venv", "venv")
    python = folder / "venv/bin/python"
    run(python, "-m", "pip", "install", "-qq", "--no-compile", wheel)
    run(python, "-c", FIRST_USE)  # Before the tools could bring a dependency that the wheel lacks.
    run(python, "-m", "pip", "install", "-qq", "--no-compile", *TOOLS)
    run(python, "-m", "pytest", "-q", "-rfE", *tests)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="wheel-") as name:
        check(Path(name), sys.argv[1:] or TESTS)
