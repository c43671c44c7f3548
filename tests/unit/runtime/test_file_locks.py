"""Locks on files, and what works where there are none."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from cache.runtime.file_locks import lock_file, unlock_file

WITHOUT_UNIX = """
import asyncio, os, socket, sys, tempfile

sys.modules["fcntl"] = None
sys.modules["uvloop"] = None
del os.register_at_fork, os.fork, os.geteuid, os.O_NOFOLLOW, os.O_CLOEXEC, socket.SO_PEERCRED
os.environ["LOCALAPPDATA"] = sys.argv[1]

import cache
from cache.cluster import ClusterConfig, Node
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.storage import Identity, SqliteStorage

async def main():
    local = cache.open("local://")
    await local.set("a", 1)
    async with Node(ClusterConfig.local(bind="127.0.0.1:0", dump_dir=sys.argv[1])) as node:
        await node.map("m").set("a", await local.get("a"))
        print("node", await node.map("m").get("a"))
        async with cache.open(f"client://{node.address}/m") as client:
            print("client", await client.incr("a"))
        with_threads = cache.SyncCache.open(f"client://{node.address}/m")
        print("blocking client", await asyncio.to_thread(with_threads.incr, "a"))
        await asyncio.to_thread(with_threads.close)
    try:
        await SqliteStorage(sys.argv[1], Identity("shop", "a")).open()
    except cache.CacheError as error:
        print("store:", error)
    try:
        Siblings("shop")
    except cache.CacheError as error:
        print("siblings:", error)

blocking = cache.SyncCache.open("local://")
blocking.set("a", 2)
print("blocking", blocking.get("a"))
asyncio.run(main())
"""


def test_a_lock_excludes_others_until_it_is_released(tmp_path: Path) -> None:
    """Readers share theirs; a lock belongs to an open file, not to a process."""
    path = tmp_path / "lock"
    path.touch()
    with path.open("rb") as first, path.open("rb") as second:
        assert lock_file(first, shared=True)
        assert lock_file(second, shared=True)
        assert not lock_file(first)

        unlock_file(second.fileno())

        assert lock_file(first)
        assert not lock_file(second, shared=True)


@pytest.mark.skipif(sys.platform == "win32", reason="takes away what Windows never had")
def test_caches_and_clusters_work_without_fcntl_and_fork(tmp_path: Path) -> None:
    """On Windows. What needs locks on files says so: siblings, and a store on disk."""
    folder = str(tmp_path)

    ran = subprocess.run(
        [sys.executable, "-c", WITHOUT_UNIX, folder],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert ran.stdout.splitlines() == [
        "blocking 2",
        "node 1",
        "client 2",
        "blocking client 3",
        f"store: {folder}: a store needs flock, which Windows lacks",
        "siblings: discovery=Siblings(…): needs flock and Unix sockets; give peers instead",
    ], ran.stderr
