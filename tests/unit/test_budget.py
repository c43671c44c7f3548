"""The budget of processor time for unmarked tests."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import pytest, tests.budget
tests.budget.SECONDS_MAX = -1.0
def test_unmarked(): pass
@pytest.mark.slow
def test_marked(): pass
"""


@pytest.mark.slow
def test_only_an_unmarked_test_fails_over_the_budget(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.budget", str(tmp_path)]

    run = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )

    assert "1 failed, 1 passed" in run.stdout
    assert "add @pytest.mark.slow" in run.stdout
