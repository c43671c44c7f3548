"""The servers of durable work."""

from __future__ import annotations

import pytest

from tests.support.etcd_server import etcd_server
from tests.support.postgres_server import MISSING, PROGRAMS, postgres_server


@pytest.fixture(scope="session")
def postgres():
    """One server for all tests of a process. Each test uses its own application name."""
    if PROGRAMS is None:
        pytest.skip(MISSING)
    with postgres_server() as server:
        yield server


@pytest.fixture
async def etcd(tmp_path):
    async with etcd_server(tmp_path) as server:
        yield server
