"""Hosts that c91d1159 has stopped gracefully have everything when they start again."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch
from urllib.parse import quote, urlencode

import pytest
from redis import ResponseError

import cache
from cache.cluster.replication import gather
from cache.urls import cluster_config
from tests.integration.hosts.members import with_member
from tests.integration.releases.application import REDIS_PORT, SECRET, Table, redis_client, stores
from tests.integration.releases.checks import (
    check_entries,
    check_redis_database,
    check_store,
    check_structures,
    check_unfinished_write,
    check_work,
)
from tests.integration.releases.fixtures import set_age
from tests.integration.releases.hosts import stopped_hosts, workers

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["c91d1159/three_hosts", "c91d1159/two_hosts"])
async def test_hosts_have_everything_after_a_reboot(name: str, tmp_path: Path) -> None:
    behind = Table()

    with stopped_hosts(name, tmp_path) as (urls, facts):
        async with workers(urls, stores=stores(behind, Table()), **REDIS_PORT) as (_, shop, *_):
            await check_store(shop, facts, behind)
            await check_structures(shop.node, facts["structures"])
            await check_work(shop)


async def test_hosts_that_return_at_once_also_have_their_locks_and_unfinished_writes(
    tmp_path: Path,
) -> None:
    behind, through = Table(), Table()

    with stopped_hosts("c91d1159/three_hosts", tmp_path) as (urls, facts):
        set_age(tmp_path, 30)
        async with workers(urls, stores=stores(behind, through), **REDIS_PORT) as (*_, shop):
            await check_store(shop, facts, behind)
            await check_unfinished_write(shop.node, facts, through)
            with pytest.raises(cache.LockTimeoutError):
                await shop.node.map("users").lock("held", wait=0).acquire()


async def test_a_redis_database_that_does_not_fit_is_refused_and_kept(tmp_path: Path) -> None:
    """The share is lowered, because the fixture's database is smaller than the least limit."""
    with stopped_hosts("c91d1159/three_hosts", tmp_path) as (urls, _):
        configs = [
            cluster_config(f"{url}&{urlencode(REDIS_PORT | {'secret': SECRET}, quote_via=quote)}")
            for url in urls
        ]
        with patch.object(gather, "DATABASES_SHARE", 1e-9):
            nodes = [with_member(config) for config in configs]
            try:
                await asyncio.gather(*(node.start() for node in nodes))
                await check_entries(nodes[0].map("shop"))
                async with redis_client(nodes[0], database=3) as client:
                    for call in (client.get(b"\xff"), client.delete("hash")):
                        with pytest.raises(ResponseError, match="memory_bytes_max="):
                            await call
            finally:
                await asyncio.gather(*(node.close() for node in nodes))

        async with workers(urls, **REDIS_PORT) as (shop, *_):
            await check_redis_database(shop.node)
