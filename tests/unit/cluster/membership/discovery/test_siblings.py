"""`Siblings` as a setting, and what it provides."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from cache.cluster import ClusterConfig, Discovery, Siblings, StaticPeers, siblings_config
from cache.errors import ConfigError


@pytest.mark.parametrize("app", ["", "a/b", "..", "-a", "x" * 65, "a b", None])
def test_a_bad_name_is_refused(app: Any) -> None:
    """It becomes the name of a folder."""
    with pytest.raises(ConfigError, match="Siblings app="):
        Siblings(app)


@pytest.mark.parametrize("directory", ["relative", "", 1])
def test_a_directory_must_be_absolute(directory: Any) -> None:
    """Processes may have different working directories."""
    with pytest.raises(ConfigError, match="Siblings directory="):
        Siblings("app", directory)


def test_the_settings_of_a_worker_are_the_local_ones_with_siblings() -> None:
    """`cluster://siblings/app` uses these settings."""
    config = siblings_config("app", replica_count=3)

    assert config == ClusterConfig.local(discovery=Siblings("app"), replica_count=3)


def test_a_bad_override_is_refused_by_name() -> None:
    with pytest.raises(ConfigError, match="no_such"):
        siblings_config("app", no_such=1)


@pytest.mark.parametrize("discovery", [Siblings("app"), StaticPeers(("127.0.0.1:7001",))])
def test_what_finds_peers_is_a_discovery(discovery: object) -> None:
    """And fits into the settings."""
    assert isinstance(discovery, Discovery)
    assert ClusterConfig.local(discovery=discovery).discovery is discovery


@pytest.mark.parametrize("bad", ["app", 1, Siblings, object()])
def test_anything_else_is_no_discovery(bad: object) -> None:
    """The class itself is the likeliest slip."""
    with pytest.raises(ConfigError, match="discovery="):
        ClusterConfig.local(discovery=bad)


def test_the_addresses_of_the_peers_are_remembered_for_a_while(place: Path) -> None:
    siblings, addresses = Siblings("shop", place), {"web1": ["10.0.0.1"]}
    siblings.make_root()

    siblings.remember_addresses(addresses)
    assert addresses == siblings.presence().remembered_addresses

    os.utime(siblings.addresses_file(), (0, 0))
    assert {} == siblings.remembered_addresses()
