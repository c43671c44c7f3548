"""The background event loop."""

import pytest

from cache.background import LoopThread
from cache.errors import ConfigError


@pytest.mark.parametrize("module", ["gevent.thread", "eventlet.green.thread"])
def test_green_threads_are_rejected_with_a_remedy(
    module: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Monkey-patching replaces `threading.get_ident` by a function of that module."""
    monkeypatch.setattr("threading.get_ident.__module__", module)

    with pytest.raises(ConfigError, match="--worker-class gthread"):
        LoopThread().loop()
