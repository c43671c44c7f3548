"""The rule behind the marker `documented`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.documented_names import ROOT, is_documented


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("import {}", True),
        ("from {}.cluster import (\n    Node,  # a member\n    MapPolicy as Policy,\n)", True),
        ("from {}.integrations.django import Cache", True),
        ("from {}.flights import Loaded", True),
        ("from {}.errors import CacheError", True),
        ("from {}.values.codec import encode_key", False),
        ("from {} import store", False),
        ("from {}.integrations.django import _hidden", False),
        ("import {0}\ndef test():\n    import {0}.values.codec", False),
        ("import {0}\nPROGRAM = 'from {0}.values.codec import RAW'", False),
        ("import {}lib", False),
        ("from tests.integration.releases.application import Work", True),
        ("from tests.unit.values.test_codec import test", False),
        ("from tests.support.ports import free_port", False),
    ],
)
def test_a_file_is_documented_if_all_its_imports_are(
    text: str, wanted: bool, tmp_path: Path
) -> None:
    (tmp_path / "test_it.py").write_text(text.format("cache"))

    assert wanted == is_documented(tmp_path / "test_it.py")


@pytest.mark.parametrize(
    "name", ["unit/contract/test_contract.py", "integration/releases/test_stored_data.py"]
)
def test_the_specifications_are_documented(name: str) -> None:
    assert is_documented(ROOT / "tests" / name)
