"""The script that a worker runs to start its host's member: `member.py NAME`, with its input on stdin.

It detaches and takes the member's lock before any slow import, because all workers may run it at once.
"""

import fcntl
import importlib
import os
import pickle
import signal
import sys


def _main() -> None:
    search_path, lock, patience, settings = pickle.load(sys.stdin.buffer)  # noqa: S301  # from the parent
    if os.fork():
        os._exit(0)  # The worker waits for this process, and so never has a zombie.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, lambda *_: os._exit(0))
    signal.setitimer(signal.ITIMER_REAL, patience)
    descriptor = os.open(lock, os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    signal.setitimer(signal.ITIMER_REAL, 0)
    sys.path[:] = search_path
    process = importlib.import_module("cache.daemon.process")
    process.run(*pickle.loads(settings), descriptor)  # noqa: S301


if __name__ == "__main__":
    _main()
