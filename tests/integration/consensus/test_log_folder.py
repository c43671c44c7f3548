"""Siblings with `peers` keep one Raft log on their host, even if their `data_dir` differs."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import cache
from cache.cluster import ClusterConfig, Node, Siblings
from cache.durable import App
from cache.errors import UnavailableError
from tests.integration.hosts.members import end_members
from tests.support.ports import free_port

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _members(tmp_path):
    yield
    end_members(tmp_path)


async def test_an_app_does_not_store_its_work_outside_its_data_dir(tmp_path: Path) -> None:
    """The cache has used the host's log first, in a folder that a reboot would remove."""
    url = (
        f"cluster://siblings/shop?directory={tmp_path}/run&peers=127.0.0.1:{free_port()}"
        "&secret=a-secret-of-this-test&partition_count=8&join_timeout=1"
    )
    async with cache.open(url) as shop:
        await shop.node.consistent.counter("orders").add()
        with pytest.raises(UnavailableError, match="the same `data_dir`"):
            async with App(f"{url}&data_dir={tmp_path}/disk"):
                pass


async def test_a_sibling_without_data_dir_runs_the_host_member_on_the_log_in_use(
    tmp_path: Path,
) -> None:
    plain = ClusterConfig.local(
        discovery=Siblings("shop", tmp_path / "run"),
        peers=(f"127.0.0.1:{free_port()}",),
        secret="a-secret-of-this-test",
        partition_count=8,
        join_timeout=1,
        operation_timeout=30,
    )
    durable = plain.with_changes(data_dir=str(tmp_path / "disk"))
    async with Node(durable) as first:
        await first.consistent.counter("orders").add(5)

    async with Node(plain), Node(durable) as second:
        assert await second.consistent.counter("orders").get() == 5


async def test_the_log_can_be_moved_to_the_folder_that_the_error_names(tmp_path: Path) -> None:
    """Like `mv`, `shutil.move` would put the log inside that folder if the rejected start had created it."""
    siblings = Siblings("shop", tmp_path / "run")
    plain = ClusterConfig.local(
        discovery=siblings,
        peers=(f"127.0.0.1:{free_port()}",),
        secret="a-secret-of-this-test",
        partition_count=8,
        join_timeout=1,
        operation_timeout=30,
    )
    durable = plain.with_changes(data_dir=str(tmp_path / "disk"))
    async with Node(plain) as node:
        await node.consistent.counter("orders").add(5)
    async with Node(durable) as node:
        with pytest.raises(UnavailableError, match="change of `data_dir`"):
            await node.consistent.counter("orders").get()

    end_members(tmp_path)
    shutil.move(siblings.log_folder(None), siblings.log_folder(durable.data_dir))

    async with Node(durable) as node:
        assert await node.consistent.counter("orders").get() == 5
