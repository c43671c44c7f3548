"""The servers of durable work."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.integration.postgres_server import MISSING, PROGRAMS, Postgres, postgres_server


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    """One server for all tests of a process. Each test uses its own application name."""
    if PROGRAMS is None:
        pytest.skip(MISSING)
    with postgres_server() as server:
        yield server
