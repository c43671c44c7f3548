"""The page of options and errors agrees with the code."""

import runpy

from tests.integration.docs.documented import ROOT


def test_the_generated_tables_are_current():
    script = runpy.run_path(str(ROOT / "docs" / "reference.py"))

    is_current = script["PAGE"].read_text("utf-8") == script["current_page"]()

    assert is_current, "docs/reference.md is out of date; run: python -m docs.reference"
