"""The backends of frameworks need only a URL."""

import pytest

from cache import SyncCache
from cache.integrations import cachelib, django, dogpile


@pytest.fixture(params=["local://?max_entries=77", "cluster://siblings/frameworks?directory={}"])
def url(request, tmp_path):
    url = request.param.format(tmp_path)
    yield url
    SyncCache.shared(url).close()


def test_backends_work_without_a_start(url):
    for make in (lambda: django.Cache(url, {}), lambda: cachelib.Cache(url)):
        make().set("k", {"n": 1})
        assert make().get("k") == {"n": 1}
        make().set("k", 2, -1)
        assert make().get("k") is None


def test_dogpile_has_a_mutex_wherever_there_are_locks(url):
    one, other = (dogpile.Backend({"url": url}).get_mutex("k") for _ in range(2))
    assert one.acquire()
    assert not other.acquire(wait=False)
    one.release()
    assert not other.locked()
