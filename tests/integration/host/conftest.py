"""A store of its own for each test."""

import pytest

from tests.integration.host.workers import Worker


@pytest.fixture
def folder(tmp_path):
    """The `directory=` of the test's application."""
    (run := tmp_path / "run").mkdir(mode=0o700)
    return run


@pytest.fixture
def url(folder):
    """The URL of the application `shop`. Further options follow an `&`."""
    return f"cluster://siblings/shop?directory={folder}"


@pytest.fixture
def start(url):
    """Starts a `Worker`, with further options of the URL and of `cache.open`."""
    started = []

    def start_worker(query="", *, url=url, **options):
        started.append(Worker(url + query, **options))
        return started[-1]

    yield start_worker
    for worker in started:
        worker.kill()
