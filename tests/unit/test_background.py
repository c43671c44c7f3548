"""The background event loop."""

import sys

import pytest

from cache.background import LoopThread
from cache.errors import ConfigError


def test_eventlet_is_rejected_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Monkey-patching replaces `threading.get_ident` by a function of that module."""
    monkeypatch.setattr("threading.get_ident.__module__", "eventlet.green.thread")

    with pytest.raises(ConfigError, match="--worker-class gthread"):
        LoopThread().loop()


@pytest.mark.parametrize("package", ["uvloop", "asyncio"])
def test_the_loop_is_uvloop_if_that_is_installed(
    package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip(package)
    if package == "asyncio":
        monkeypatch.setitem(sys.modules, "uvloop", None)
    thread = LoopThread()

    loop = thread.loop()
    thread.stop()

    assert package == type(loop).__module__.partition(".")[0]
    assert loop.is_closed()
