"""An application's logging can raise in a member's thread, because no request runs there."""

import asyncio
import logging
from collections.abc import Iterator

import pytest

from cache.runtime.background import LoopThread
from cache.runtime.logs import GuardedLogger
from cache.testing import TestCluster, run_cluster


@pytest.fixture
def _raising_filter() -> Iterator[None]:
    def add_request_id(record: logging.LogRecord) -> bool:
        try:
            return bool(record.__dict__["request"])
        except KeyError:
            raise RuntimeError("outside of a request") from None

    root, handler = logging.getLogger(), logging.StreamHandler()
    handler.addFilter(add_request_id)
    root.addHandler(handler)
    yield
    root.removeHandler(handler)


def test_a_record_names_its_caller(caplog: pytest.LogCaptureFixture) -> None:
    GuardedLogger("cache.shop").warning("count=%d", 1)

    [record] = caplog.records
    assert ("cache.shop", "count=1") == (record.name, record.message)
    assert "test_a_record_names_its_caller" == record.funcName


@pytest.mark.usefixtures("_raising_filter")
def test_an_error_that_cannot_be_logged_keeps_its_cause(capsys: pytest.CaptureFixture[str]) -> None:
    try:
        divmod(1, 0)
    except ZeroDivisionError:
        GuardedLogger("cache.shop").exception("task.failed")

    assert "cache.shop: task.failed error=ZeroDivisionError" in capsys.readouterr().err


@pytest.mark.usefixtures("_raising_filter")
def test_members_survive_a_death_that_they_cannot_log(capsys: pytest.CaptureFixture[str]) -> None:
    entries = dict.fromkeys("abcdefgh", 1)

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set_many(dict(entries))
        await cluster.kill(0)
        await cluster.wait_for_convergence()
        assert entries == await cluster.member(1).map("shop").get_many(list(entries))

    run_cluster(scenario, partition_count=8)

    printed = capsys.readouterr().err
    assert "cluster.member_died m0" in printed
    assert "outside of a request" in printed


@pytest.mark.usefixtures("_raising_filter")
def test_the_background_loop_survives_an_error_that_it_cannot_log(
    capsys: pytest.CaptureFixture[str],
) -> None:
    thread = LoopThread()
    loop = thread.loop()

    loop.call_soon_threadsafe(divmod, 1, 0)

    asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(timeout=20)
    thread.stop()
    assert "cache.loop_error error=ZeroDivisionError" in capsys.readouterr().err
