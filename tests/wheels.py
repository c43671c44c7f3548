"""Installs each file of `dist/` that fits this Python into a fresh environment, and runs tests on it.

The environment has no compiler, and the tests run in a folder without the package's source. A platform wheel
must use the compiled core. The pure wheel and the source distribution must work without it.

`python -m tests.wheels [pytest arguments]`, or `./task test-wheels`.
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

ROOT: Final = Path(__file__).resolve().parents[1]
TOOLS: Final = ("hiredis", "hypothesis", "pytest", "pytest-asyncio", "pytest-timeout")
TESTS: Final = (
    "-mnot slow",
    "tests/unit/native",
    "tests/unit/cluster/replication",
    "tests/unit/cluster/routing",
    "tests/unit/cluster/wire",
    "tests/integration/cluster/test_copying.py",
    "tests/integration/cluster/test_crash.py",
)


def check(file: Path, tests: Sequence[str], *, is_compiled: bool) -> None:
    """Install and test one file; raise `CalledProcessError` on a failure."""
    print(f"== {file.name}", flush=True)
    with tempfile.TemporaryDirectory(prefix="wheel-") as name:
        folder, programs = Path(name), Path(name, "venv/bin")
        shutil.copytree(ROOT / "tests", folder / "tests")
        shutil.copy(ROOT / "pyproject.toml", folder)
        subprocess.run([sys.executable, "-m", "venv", programs.parent], check=True)
        dropped = ("CC", "PYTHONPATH", "CACHEGRID_PURE", "CACHEGRID_BUILD")
        environment = {key: value for key, value in os.environ.items() if key not in dropped}
        environment["PATH"] = str(programs)
        for command in (
            ["-m", "pip", "install", "-qq", "--no-cache-dir", "--no-compile", str(file), *TOOLS],
            ["-c", f"import cache; assert cache.accelerated is {is_compiled}"],
            ["-m", "pytest", "-q", "-rfE", *tests],
        ):
            subprocess.run([programs / "python", *command], cwd=folder, env=environment, check=True)


def main(arguments: Sequence[str]) -> None:
    """Check the platform wheel, the pure wheel and the source distribution."""
    abi = f"cp3{sys.version_info.minor}"
    patterns = {f"*-{abi}-{abi}-*.whl": True, "*-none-any.whl": False, "*.tar.gz": False}
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        del patterns[next(iter(patterns))]
    for pattern, is_compiled in patterns.items():
        files = sorted(ROOT.glob(f"dist/{pattern}"))
        if len(files) != 1:
            sys.exit(f"dist/{pattern} matches {len(files)} files instead of one: run ./task wheels")
        check(files[0], arguments or TESTS, is_compiled=is_compiled)


if __name__ == "__main__":
    main(sys.argv[1:])
