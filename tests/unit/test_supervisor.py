"""A simulated member leaves in a process that counts as a worker of gunicorn."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from cache.cluster.replication.repair import Repair
from cache.exits import supervisor
from cache.testing import TestCluster, run_cluster


@pytest.fixture
def heartbeat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The heartbeat file of a worker whose graceful timeout is 3 s, and whose migrations never finish."""
    monkeypatch.setattr(Repair, "_bring_up", AsyncMock())
    with (path := tmp_path / "heartbeat").open("wb") as file:
        monkeypatch.setitem(supervisor._masters, os.getpid(), supervisor._Master(file.fileno(), 3))
        yield path


async def add_holder_and_successor(cluster: TestCluster, dump_dir: str | None = None) -> None:
    holder = await cluster.add_member(dump_dir=dump_dir)
    await holder.map("m").set("a", 1)
    await cluster.add_member()


@pytest.mark.parametrize(("has_dumps", "seconds"), [(True, 2), (False, 6)])
def test_only_a_member_that_can_dump_shortens_its_migration(
    heartbeat: Path, seconds: int, *, has_dumps: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_holder_and_successor(cluster, f"{heartbeat}-dumps" if has_dumps else None)

        assert seconds == int((await cluster.remove_member(0))["seconds"])

    run_cluster(scenario, size=0, partition_count=1, leave_timeout=6)


def test_a_migration_renews_a_heartbeat_that_the_worker_has_reset(heartbeat: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_holder_and_successor(cluster)
        leaving = asyncio.ensure_future(cluster.remove_member(0))
        await cluster.sleep(2)
        os.utime(heartbeat, (0, 0))
        await leaving

    run_cluster(scenario, size=0, partition_count=1, leave_timeout=6)

    assert heartbeat.stat().st_mtime > 0
