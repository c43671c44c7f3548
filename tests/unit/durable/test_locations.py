"""The arguments of `App` that choose where the work is stored."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import cache
from cache.cluster import ClusterConfig, EtcdPeers, Node
from cache.durable import App
from cache.durable.locations.cluster import OnCluster
from cache.durable.locations.postgres import InPostgres
from cache.errors import ConfigError


@pytest.mark.parametrize(
    ("where", "options", "problem"),
    [
        (
            "redis://localhost",
            {},
            "this URL cannot store durable work; write cluster://siblings/APP",
        ),
        (7, {}, "int cannot store durable work"),
        ("cluster://127.0.0.1:7400/a", {}, "without data_dir, a cluster loses its work"),
        ("cluster://siblings/a?peers=a:1", {}, "without data_dir, a cluster loses its work"),
        (
            "cluster://127.0.0.1:7400/a?limits.value_bytes_max=1000&limits.frame_bytes_max=1000000",
            {"memory": True},
            "frame_bytes_max=1000000: must be at least 2 MiB",
        ),
        (
            "local://",
            {"keeper": "etcd://a:1"},
            "keeper= applies only to a postgresql:// URL",
        ),
        ("postgresql://a/b", {"keeper": "a:1"}, "keeper: write etcd://HOST:PORT"),
        ("postgresql://a/b", {"keeper": "etcd://a"}, "keeper: write etcd://HOST:PORT"),
        ("postgresql://a/b", {"keeper": "etcd://a:1,b"}, "keeper: write etcd://HOST:PORT"),
        ("postgresql://a/b", {"keeper": "etcd://a:1/jobs"}, "keeper: write etcd://HOST:PORT"),
        ("postgresql://a/b", {"keeper": "etcd://:hunter2@a:1"}, "keeper: write etcd://HOST:PORT"),
        ("postgresql://a/b", {"keeper": "etcd://a:70000"}, "must be http.s.://HOST:PORT"),
        ("postgresql://ada:hunter2%@a/b", {}, "the PostgreSQL URL is malformed"),
        ("postgresql://ada:x@hunter2@a/b", {}, "the PostgreSQL URL is malformed"),
        ("postgresql://ada:x/hunter2@a/b", {}, "the PostgreSQL URL is malformed"),
        ("local://", {"name": "../up"}, "must be 1 to 64 letters"),
    ],
)
def test_a_place_that_cannot_store_work_is_refused(where: Any, options: Any, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem) as raised:
        App(where, **options)

    assert "hunter2" not in str(raised.value)


def test_a_keeper_may_name_several_servers() -> None:
    place = App("postgresql://a/b", keeper="etcd://etcd-1.local:2379,[::1]:2380/")._session.location

    assert isinstance(place, InPostgres)
    assert EtcdPeers(endpoints=("http://etcd-1.local:2379", "http://[::1]:2380")) == place.etcd


def test_a_cluster_without_disks_needs_consent_unless_this_member_has_no_vote() -> None:
    places = [
        App(Node(), memory=True)._session.location,
        App(Node(ClusterConfig.local(data=False)))._session.location,
    ]

    assert [OnCluster] * 2 == [type(place) for place in places]


def test_a_cache_and_its_url_name_the_same_application() -> None:
    url = "cluster://siblings/shop/users?peers=a:1&data_dir=/d"

    places = [App(url)._session.location, App(cache.open(url))._session.location]

    assert ["shop"] * 2 == [place.name for place in places if isinstance(place, OnCluster)]
    assert (
        Path("/d/shop/work")
        == App(cache.open("cluster://siblings/shop?data_dir=/d"))._session.location.folder
    )


@pytest.mark.parametrize(
    ("app", "name", "folder"),
    [
        ("shop", "mail", "/d/shop/work-mail"),
        ("blog", "mail", "/d/blog/work-mail"),
        ("shop", "blog", "/d/shop/work-blog"),
        ("shop", "shop", "/d/shop/work"),
    ],
)
def test_a_name_stays_inside_the_folder_of_its_url(app: str, name: str, folder: str) -> None:
    assert (
        Path(folder)
        == App(f"cluster://siblings/{app}?data_dir=/d", name=name)._session.location.folder
    )


@pytest.mark.parametrize(("name", "folder"), [(None, "work"), ("billing", "work-billing")])
async def test_peers_do_not_strand_the_work_of_a_single_host(
    tmp_path: Path, name: str | None, folder: str
) -> None:
    (tmp_path / "shop" / folder).mkdir(parents=True)

    with pytest.raises(ConfigError, match="has work from before this host had peers"):
        await App(
            f"cluster://siblings/shop?data_dir={tmp_path}&peers=127.0.0.1:1", name=name
        ).start()


def test_a_url_of_sqlalchemy_names_the_same_database():
    plain, with_driver = (f"{one}://shop@db/shop" for one in ("postgresql", "postgresql+psycopg"))

    assert App(plain)._session.location == App(with_driver)._session.location
