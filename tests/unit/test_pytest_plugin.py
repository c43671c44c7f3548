"""Pytest loads the plugin of this library in projects that know nothing of it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
from cache import store

def test_own_module():
    assert store == {}

def test_fixture(local_cache):
    pass
"""


@pytest.mark.parametrize("command", ["pytest", "python -m pytest"])
def test_a_project_may_have_a_module_called_cache(command: str, tmp_path: Path) -> None:
    """The first one does not look for modules in the current folder before plugins are loaded."""
    (tmp_path / "cache.py").write_text("store = {}\n")
    (tmp_path / "test_own.py").write_text(TESTS)
    options = ["-P"] if command == "pytest" else []

    done = subprocess.run(
        [sys.executable, *options, "-m", "pytest", "-q", "-p", "no:cacheprovider"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert "1 passed" in done.stdout, done.stdout + done.stderr
    assert "cache.py hides the package `cache` of cachegrid" in done.stdout
