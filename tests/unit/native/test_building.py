"""The core is used if it matches its sources, and a wheel contains it if there is a compiler."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Final

import pytest

from cache.native.building import FILE_NAME
from cache.native.choice import PURE_VARIABLE
from tests.twins import compiled

ROOT: Final = Path(__file__).resolve().parents[3]
CORE: Final = f"cache/native/{FILE_NAME}"
NO_COMPILER: Final = {"CC": "/nowhere/cc"}

pytestmark = pytest.mark.slow


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A copy of the files that choose and build the core, with the core of this checkout."""
    compiled()
    shutil.copytree(ROOT / "cache/native", tmp_path / "cache/native")
    for name in ("__init__.py", "durations.py", "errors.py"):
        shutil.copy(ROOT / "cache" / name, tmp_path / "cache")
    for name in ("pyproject.toml", "hatch_build.py", "cachegrid_pytest.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


def run(folder: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONPATH": str(folder), PURE_VARIABLE: ""} | variables
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )


def choice_in(folder: Path, **variables: str) -> tuple[str, str]:
    """Return `cache.accelerated` of a process that imports the copy, and its warnings."""
    done = run(folder, "-c", "import cache; print(cache.accelerated)", **variables)
    return done.stdout.strip(), done.stderr


def test_the_core_is_used_unless_it_is_disabled_or_missing(project: Path) -> None:
    assert ("True", "") == choice_in(project) == choice_in(project, CACHEGRID_PURE="0")
    assert ("False", "") == choice_in(project, CACHEGRID_PURE="1")

    (project / CORE).unlink()

    assert ("False", "") == choice_in(project)


@pytest.mark.parametrize(
    ("changed", "warning"),
    [("cache/native/core.h", "was built from other sources"), (CORE, "does not load")],
)
def test_a_stale_or_broken_core_is_reported_and_not_used(
    project: Path, changed: str, warning: str
) -> None:
    (project / changed).write_bytes(b"changed")

    is_used, said = choice_in(project)

    assert "False" == is_used
    assert f"RuntimeWarning: the compiled core {warning}" in said


def test_compiling_replaces_a_stale_core(project: Path) -> None:
    with (project / "cache/native/core.h").open("a") as source:
        source.write("\n")

    failed = run(project, "-m", "cache.native.building", **NO_COMPILER)
    done = run(project, "-m", "cache.native.building")

    assert (1, True) == (failed.returncode, "needs a C compiler" in failed.stderr)
    assert (0, "") == (done.returncode, done.stderr)
    assert ("True", "") == choice_in(project)


def test_compiling_replaces_a_core_that_does_not_load_whatever_the_flags(project: Path) -> None:
    """The rules for times to live need infinity and NaN, which `-ffast-math` assumes away."""
    (project / CORE).write_bytes(b"damaged" + (project / CORE).read_bytes())
    with_nan = "entries_of([b''], [1], [1], [float('nan')], now=0, tombstone_lifetime=1)[0].value"

    run(project, "-m", "cache.native.building", CFLAGS="-O0 -ffast-math")

    assert (
        "None\n"
        == run(project, "-c", f"from cache.native._core import *; print({with_nan})").stdout
    )


def test_a_hidden_file_is_no_source(project: Path) -> None:
    """Emacs locks a file with such a link."""
    (project / "cache/native/.#stream.c").symlink_to("nowhere")

    assert ("True", "") == choice_in(project)


def build_wheels(project: Path, **variables: str) -> list[Path]:
    run(project, "-m", "hatchling", "build", "-t", "wheel", **variables)
    return list(project.glob("dist/*.whl"))


def test_a_wheel_has_the_core_and_the_tag_of_its_platform(project: Path) -> None:
    (project / CORE).write_bytes(b"left from development")

    [wheel] = build_wheels(project)
    shutil.unpack_archive(wheel, project / "unpacked", "zip")

    assert f"-cp3{sys.version_info.minor}-" in wheel.name
    assert ("True", "") == choice_in(project / "unpacked")


@pytest.mark.parametrize("variables", [NO_COMPILER, {"CACHEGRID_BUILD": "pure"}])
def test_a_pure_wheel_needs_no_compiler_and_has_no_core(
    project: Path, variables: dict[str, str]
) -> None:
    [wheel] = build_wheels(project, **variables)

    assert wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(wheel) as files:
        assert CORE not in files.namelist()


def test_a_release_does_not_fall_back_to_the_pure_wheel(project: Path) -> None:
    assert [] == build_wheels(project, CACHEGRID_BUILD="compiled", **NO_COMPILER)
