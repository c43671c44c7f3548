"""A store of its own for each test."""

import pytest


@pytest.fixture
def folder(tmp_path):
    """The `directory=` of the test's application."""
    (run := tmp_path / "run").mkdir(mode=0o700)
    return run


@pytest.fixture
def url(folder):
    """The URL of the application `shop`. Further options follow an `&`."""
    return f"cluster://siblings/shop?directory={folder}"
