"""The caches that a Django project's tests open in place of shared ones."""

import socket

import pytest

from cache import SyncCache


@pytest.mark.parametrize(
    "url",
    [
        "client://{}/site?ttl=1h",
        "cluster://{}/site?ttl=1h",
        "cluster://siblings/site?ttl=1h&peers={}&secret_env=ONLY_IN_PRODUCTION",
        "redis://{}/0?ttl=1h",
    ],
)
def test_a_stand_in_needs_no_server_and_keeps_the_ttl(url, tmp_path, monkeypatch):
    monkeypatch.setenv("CACHE_TEST_DIRECTORY", str(tmp_path))
    with socket.socket() as unlistening:
        unlistening.bind(("127.0.0.1", 0))
        url = url.format(f"127.0.0.1:{unlistening.getsockname()[1]}")
        with SyncCache.open(url) as one, SyncCache.open(url) as other:
            one.set("k", 1)

            assert 3000 < other.ttl("k") <= 3600


def test_off_opens_a_url_as_it_is_written(tmp_path, monkeypatch):
    url = f"cluster://siblings/site?directory={tmp_path}"
    with SyncCache.open(url) as site:
        site.set("k", 1)
        monkeypatch.setenv("CACHE_TEST_DIRECTORY", "off")
        with SyncCache.open(url) as same:
            assert 1 == same.get("k")


def test_two_caches_on_one_server_have_two_stand_ins(tmp_path, monkeypatch):
    monkeypatch.setenv("CACHE_TEST_DIRECTORY", str(tmp_path))
    with socket.socket() as unlistening:
        unlistening.bind(("127.0.0.1", 0))
        url = f"redis://127.0.0.1:{unlistening.getsockname()[1]}/0?prefix="
        with SyncCache.open(f"{url}a") as one, SyncCache.open(f"{url}b") as other:
            one.set("k", 1)

            assert None is other.get("k")
