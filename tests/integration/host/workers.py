"""Real processes with a cache each, which a test calls, pauses and kills."""

import multiprocessing
import os
import signal
import sys
import time
from operator import methodcaller
from pathlib import Path

from cache import SyncCache

PATIENCE = 60

if sys.platform == "linux" and Path("/proc/self").exists():
    _context = multiprocessing.get_context("forkserver")
    _context.set_forkserver_preload(
        ["pytest", "cache.sync", "cache.cluster.hosting.host", "cache.cluster"]
    )
else:
    _context = multiprocessing.get_context("spawn")


class Worker:
    """`worker.get(key)` calls the process's `SyncCache`, and `worker.run(f)` calls `f(shop)` there."""

    def __init__(self, url, environment=None, **options):
        self._pipe, theirs = _context.Pipe()
        self._process = _context.Process(target=_serve, args=(theirs, url, environment, options))
        self._process.start()
        theirs.close()
        self.pid = self._process.pid

    def __getattr__(self, method):
        return lambda *args, **options: self.run(methodcaller(method, *args, **options))

    def begin(self, function, *args):
        self._pipe.send((function, args))

    def is_done(self):
        return self._pipe.poll()

    def result(self):
        assert self._pipe.poll(PATIENCE), "the worker hangs"
        error, value = self._pipe.recv()
        if error is not None:
            raise error
        return value

    def run(self, function, *args):
        self.begin(function, *args)
        return self.result()

    def is_paused(self):
        return Path(f"/proc/{self.pid}/stat").read_text().rpartition(") ")[2].startswith("T")

    def pause(self):
        os.kill(self.pid, signal.SIGSTOP)
        until(self.is_paused)

    def resume(self):
        os.kill(self.pid, signal.SIGCONT)

    def kill(self):
        self._process.kill()
        self._process.join()
        self._pipe.close()


def until(condition, patience=PATIENCE):
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + patience
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.005)
    return result


def _serve(pipe, url, environment, options):
    os.environ.pop("XDG_RUNTIME_DIR", None)
    os.environ.update(environment or {})
    shop = SyncCache.open(url, **options)
    while True:
        try:
            function, args = pipe.recv()
        except EOFError:
            return
        try:
            outcome = None, function(shop, *args)
        except Exception as error:  # noqa: BLE001  # The test gets it.
            outcome = error, None
        pipe.send(outcome)
