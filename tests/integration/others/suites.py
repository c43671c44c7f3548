"""Fetches the test suites of other projects, and runs them in a process of their own.

Projects come as pinned source archives from the index that pip is configured for. They stay in `.others/`,
which git ignores.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import tempfile
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

ROOT: Final = Path(__file__).parents[3]
FOLDER: Final = ROOT / ".others"


@dataclass(frozen=True, slots=True)
class Outcomes:
    """The names of a suite's tests, by outcome."""

    passed: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    """The message of each failure or error."""

    def __str__(self) -> str:
        return f"{len(self.passed)} passed, {len(self.failed)} failed, {len(self.skipped)} skipped"


def source(project: str, version: str) -> Path:
    """Return the folder with a release's unpacked source archive. The first call downloads it."""
    target = FOLDER / f"{project}-{version}"
    if not target.exists():
        FOLDER.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=FOLDER) as scratch:
            options = ["-qq", "--no-deps", "--no-binary", project, "--dest", scratch]
            pip = [sys.executable, "-m", "pip", "download"]
            subprocess.run([*pip, *options, f"{project}=={version}"], check=True)
            (archive,) = Path(scratch).iterdir()
            with tarfile.open(archive) as opened:
                # Python has no filters before 3.11.4. pip has already run the archive's build code.
                opened.extraction_filter = getattr(tarfile, "data_filter", None)
                opened.extractall(Path(scratch, "unpacked"))
            (unpacked,) = Path(scratch, "unpacked").iterdir()
            if not target.exists():  # A parallel test may have been faster.
                unpacked.rename(target)
    return target


def installed(*requirements: str) -> Path:
    """Return a folder for `PYTHONPATH` with some packages. They may need other releases than our tests."""
    target = (
        FOLDER
        / f"packages-{sys.implementation.cache_tag}-{zlib.crc32(repr(requirements).encode()):x}"
    )
    if not target.exists():
        FOLDER.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=FOLDER) as scratch:
            pip = [sys.executable, "-m", "pip", "install", "-qqq", "--no-compile"]
            subprocess.run([*pip, "--target", Path(scratch, "new"), *requirements], check=True)
            if not target.exists():  # A parallel test may have been faster.
                Path(scratch, "new").rename(target)
    return target


def run_pytest(folder: Path, *arguments: str, env: Mapping[str, str] | None = None) -> Outcomes:
    """Run pytest in another project's folder, and return the outcomes.

    `-p NAME` loads `tests/integration/others/NAME.py` as a plugin. There, `tests` is the other project's
    package.
    """
    path = os.pathsep.join(map(str, (folder, Path(__file__).parent, ROOT)))
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}
    with tempfile.TemporaryDirectory() as scratch:
        report = Path(scratch, "report.xml")
        options = ["-q", "--tb=short", "-p", "no:cacheprovider", f"--junitxml={report}"]
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *options, *arguments],
            cwd=folder,
            env={**inherited, "PYTHONPATH": path, **(env or {})},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode in (0, 1), done.stdout[-4000:] + done.stderr[-4000:]
        assert report.exists(), done.stderr[-4000:]
        return _read(report)


def _read(report: Path) -> Outcomes:
    outcomes = Outcomes()
    for case in ET.parse(report).iter("testcase"):
        name = f"{case.get('classname')}::{case.get('name')}"
        if faults := [*case.iter("failure"), *case.iter("error")]:
            outcomes.failed[name] = faults[0].get("message", "")
        elif case.find("skipped") is not None:
            outcomes.skipped.append(name)
        else:
            outcomes.passed.append(name)
    return outcomes
