"""The runner of the benchmarks measures a row, and survives one that is wrong."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

WITH_A_WRONG_ROW = """
import dataclasses, sys
from pathlib import Path
from benchmarks import __main__ as runner
from benchmarks.rows import local
from benchmarks.trials import Calls

wrong = lambda store, case: Calls(store.get, ["absent"], lambda key, value: value == 1)
local.ROWS.insert(0, dataclasses.replace(local.ROWS[0], feature="get, wrongly", work=wrong))
runner.PAGE, runner.PUBLISHED = Path(sys.argv.pop(1)), Path(sys.argv.pop(1))
sys.exit(runner.main())
"""


@pytest.mark.slow
def test_a_wrong_result_fails_its_row_and_the_others_reach_the_page(tmp_path):
    page, published = tmp_path / "page.md", tmp_path / "results.json"
    page.write_text("before\n<!-- generated -->\nold\n<!-- /generated -->\nafter\n")
    (tmp_path / "images").mkdir()
    options = ["--quick", "--only", "local, blocking: get", "--write", "--json", tmp_path / "run"]

    done = subprocess.run(
        [sys.executable, "-c", WITH_A_WRONG_ROW, page, published, *options],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 1
    assert "wrong result for 'absent': None" in done.stdout, done.stderr
    wrong, right = json.loads(published.read_text())["rows"].values()
    assert "error" in wrong
    assert [run["best"] for run in right["runs"]] == ["cachetools"] * 2
    text = page.read_text()
    assert "| get, wrongly | blocking | **failed** |" in text
    assert "| `get` | blocking | 1,000, 10,000 keys | cachetools |" in text
    assert "\nold\n" not in text
    assert text.endswith("after\n")
    assert (tmp_path / "images" / "performance.png").read_bytes().startswith(b"\x89PNG")
