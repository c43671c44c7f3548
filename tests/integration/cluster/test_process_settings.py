"""The settings of a test cluster reach members that run in their own processes."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from cache.cluster import MapPolicy, MapStore, StoreConfig
from cache.errors import ConfigError
from cache.testing import TestCluster, cluster_test, run_cluster
from cache.values.keys import Key


class Echo(MapStore):
    """A store in which each key is its own value."""

    async def load(self, key: Key) -> Key:
        return key


@cluster_test(
    "processes",
    size=1,
    maps={"few": MapPolicy(max_entries=1)},
    stores={"echo": StoreConfig(store=Echo(), write=None)},
)
async def test_policies_and_stores_apply_in_a_process(cluster: TestCluster) -> None:
    few = cluster.member(0).map("few")
    await few.set("a", 1)
    await few.set("b", 2)

    assert {"b": 2} == await few.get_many(["a", "b"])
    assert "k" == await cluster.member(0).map("echo").get("k")


def test_a_store_is_imported_from_the_search_path_of_the_test(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """pytest adds the folder of a test module to `sys.path`, and a new process does not inherit that."""
    source = f"from {__name__} import Echo\nclass Store(Echo): pass"
    (tmp_path / "own_store.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    stores = {"echo": StoreConfig(store=importlib.import_module("own_store").Store(), write=None)}

    async def scenario(cluster: TestCluster) -> None:
        assert "k" == await cluster.member(0).map("echo").get("k")

    try:
        run_cluster(scenario, world="processes", size=1, stores=stores)
    finally:
        del sys.modules["own_store"]


def test_a_store_that_cannot_be_pickled_is_named() -> None:
    class Local(Echo):
        pass

    async def scenario(cluster: TestCluster) -> None:
        pytest.fail("no member can start")

    stores = {"echo": StoreConfig(store=Local(), write=None)}
    with pytest.raises(ConfigError, match=r"can be pickled: .*Local.*top of a module"):
        run_cluster(scenario, world="processes", size=1, stores=stores)
