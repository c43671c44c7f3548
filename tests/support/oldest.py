"""Tests the backends with the oldest supported release of each framework, in an environment of its own.

The extras in `pyproject.toml` declare those releases. `./task test-oldest` runs this; arguments go to pytest.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
FRAMEWORKS: Final = (
    "aiohttp-session",
    "cachelib",
    "channels",
    "django",
    "dogpile",
    "fastapi",
    "flask",
    "limits",
    "starsessions",
)
TOOLS: Final = (
    "hiredis",
    "redis",
    "httpx",
    "hypothesis",
    "pytest",
    "pytest-asyncio",
    "pytest-timeout",
    "pytest-xdist",
)


def requirements() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    floors = [one for name in FRAMEWORKS for one in project["optional-dependencies"][name]]
    return [*(one.replace(">=", "==") for one in floors), *TOOLS]


def main() -> int:
    with tempfile.TemporaryDirectory() as scratch:
        folder = os.environ.get("OLDEST_VENV") or scratch
        python = str(Path(folder, "bin", "python"))
        if not Path(python).exists():
            subprocess.run([sys.executable, "-m", "venv", folder], check=True)
        install = [python, "-m", "pip", "install", "-qq", "--no-compile", "--editable", str(ROOT)]
        subprocess.run([*install, *requirements()], check=True)
        # Old releases use what their newer dependencies deprecate.
        pytest = [python, "-m", "pytest", "-W", "ignore::DeprecationWarning", *sys.argv[1:]]
        return subprocess.run(
            [*pytest, "tests/unit/integrations"], cwd=ROOT, check=False
        ).returncode


if __name__ == "__main__":
    sys.exit(main())
