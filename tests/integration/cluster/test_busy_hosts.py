"""Members that lack processor time respond late. Their reactions must not add to the load."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster.dumps.service import LOOK_INTERVAL
from cache.cluster.dumps.start import Start
from cache.cluster.partitions.messages import TableReply
from cache.cluster.partitions.service import PartitionService
from cache.testing import TestCluster
from tests.integration.inside import run_on_workers

pytestmark = pytest.mark.sim


def test_workers_that_stall_together_send_each_other_no_table(tmp_path: Path) -> None:
    replies: list[TableReply] = []
    respond = PartitionService._on_fetch

    def record(*arguments: Any) -> TableReply:  # Any: those of a handler
        reply = respond(*arguments)
        assert isinstance(reply, TableReply)
        replies.append(reply)
        return reply

    async def scenario(cluster: TestCluster) -> None:
        replies.clear()
        await asyncio.gather(*map(cluster.pause, range(3)))
        await cluster.sleep(1.2)
        await asyncio.gather(*map(cluster.resume, range(3)))
        await cluster.sleep(1.0)

        assert [None] * 6 == [reply.table for reply in replies]

    with patch.object(PartitionService, "_on_fetch", record):
        run_on_workers(scenario, tmp_path, 3)


def test_a_starting_worker_polls_less_often_if_the_responses_are_slow(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        with patch.object(Start, "advance") as advance:  # The start does not end.
            starting = asyncio.create_task(cluster.add_member())
            await cluster.sleep(1.0)
            cluster.link(0, 1, latency=0.15)
            await cluster.sleep(1.0)
            advance.reset_mock()
            await cluster.sleep(2 * (LOOK_INTERVAL + 0.15))
        await starting

        assert 2 == advance.call_count

    run_on_workers(scenario, tmp_path, 1)
