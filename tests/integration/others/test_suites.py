"""The runner for the suites of other projects."""

from __future__ import annotations

from pathlib import Path

from tests.integration.others.suites import run_pytest

SUITE = """
import pytest
def test_passes(): pass
def test_fails(): assert False
def test_has_an_error(missing): pass
def test_skips(): pytest.skip()
"""


def test_failures_and_errors_of_a_suite_are_reported(tmp_path: Path) -> None:
    (tmp_path / "test_planted.py").write_text(SUITE)

    outcomes = run_pytest(tmp_path, env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})

    assert "1 passed, 2 failed, 1 skipped" == str(outcomes)
