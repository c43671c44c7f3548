"""An exception of a signal handler, wherever it meets a read, leaves the store usable for other threads."""

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from cache import SyncCache
from cache.store import store


def test_an_interrupted_read_keeps_no_lock(url, monkeypatch):
    monkeypatch.setattr(store, "TRUST_SECONDS", 0.0)  # Each read checks the files.

    def interrupt_at(step):
        returns = itertools.count()

        def hook(frame, event, _):
            is_checking = frame.f_code.co_name == "_renews_trust"
            if is_checking and event == "c_return" and next(returns) == step:
                raise KeyboardInterrupt

        return hook

    with SyncCache.open(url) as shop:
        shop.set("key", 1)
        interruptions = 0
        for step in (*range(6), 0):
            assert shop.get("key") == 1
            with suppress(KeyboardInterrupt):
                interruptions += 1
                sys.setprofile(interrupt_at(step))
                shop.get("key")
                interruptions -= 1
            sys.setprofile(None)
        assert interruptions > 0
        other = ThreadPoolExecutor(1)
        other.submit(shop.close).result(timeout=30)
        other.shutdown()
