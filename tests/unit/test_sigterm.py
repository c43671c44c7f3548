"""The library's handler for SIGTERM."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

INTERRUPTED_HANDLER = """
import os, signal, sys, threading
from cache.exits.sigterm import call_at_sigterm
start = threading.Thread.start
def interrupted_start(thread):
    threading.Thread.start = start
    if sys.argv[1] == "after":
        start(thread)
    raise TimeoutError
call_at_sigterm(lambda: os.write(1, b"left"))
threading.Thread.start = interrupted_start
try:
    signal.raise_signal(signal.SIGTERM)
except TimeoutError:
    pass
threading.Event().wait(5)
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows sends no SIGTERM")
@pytest.mark.parametrize("moment", ["before", "after"])
def test_an_exception_of_another_handler_does_not_cancel_the_leave(moment: str) -> None:
    """A timeout by SIGALRM can raise inside the handler, before or after the start of its thread."""
    command = [sys.executable, "-c", INTERRUPTED_HANDLER, moment]

    process = subprocess.run(command, check=False, capture_output=True, timeout=60)

    assert (-signal.SIGTERM, b"left") == (process.returncode, process.stdout)
