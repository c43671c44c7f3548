"""Both sides of `tap_signal` report a signal, and leave its effect unchanged."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.twins import PYTHON, Side

Run = Callable[[str], tuple[int, str]]

PRELUDE = """
import ctypes, os, signal
from signal import SIGTERM
from cache.exits.signal_pipes import pipe_for_signal, tap_signal, untap_signal, wait_readable
readable, writable = os.pipe()
os.set_blocking(writable, False)
signal.signal(SIGTERM, lambda *_: print("handled", flush=True))
def report():
    signal.raise_signal(SIGTERM)
    print("piped" if wait_readable(readable, timeout=0) else "silent")
"""

LATE_SIGNAL = """
pipe_for_signal(SIGTERM)
{later}
libc = ctypes.CDLL(None)
libc["__cxa_atexit"](libc["raise"], ctypes.c_void_p(SIGTERM), None)
"""

FULL_PIPE = """
tap_signal(SIGTERM, writable, chains=True)
os.write(writable, bytes(1 << 20))
report()
"""

WITH_SIGINFO = """
action, libc = (ctypes.c_int * 256)(), ctypes.CDLL(None)
libc.sigaction(SIGTERM, None, action)
action[34] |= 4  # SA_SIGINFO, in the flags
libc.sigaction(SIGTERM, action, None)
tap_signal(SIGTERM, writable, chains=True)
report()
os.read(readable, 1 << 20)
report()
"""

RESTORED_BY_OTHER_CODE = """
tap_signal(SIGTERM, writable, chains=True)
saved, libc = ctypes.create_string_buffer(1024), ctypes.CDLL(None)
libc.sigaction(SIGTERM, None, saved)
untap_signal(SIGTERM)
libc.sigaction(SIGTERM, saved, None)
tap_signal(SIGTERM, writable, chains=True)
report()
"""

BUSY = """
count = 0
def note(*_):
    global count
    count += 1
signal.signal(signal.SIGALRM, note)
tap_signal(signal.SIGALRM, writable, chains=True)
signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)
work = compile("for _ in range(1000): any(x > 1 for x in (1, 2))", "work", "exec")
while count < 10_000:
    exec(work)
signal.setitimer(signal.ITIMER_REAL, 0)
"""


@pytest.fixture
def run(side: Side) -> Run:
    """Return a function that runs a script with one side, and returns its exit status and output."""

    def run(script: str) -> tuple[int, str]:
        process = subprocess.run(
            [sys.executable, "-c", PRELUDE + script],
            env={**os.environ, "CACHEGRID_PURE": str(int(side is PYTHON))},
            stdout=subprocess.PIPE,
            text=True,
            check=False,
            timeout=60,
        )
        return process.returncode, " ".join(process.stdout.split())

    return run


@pytest.mark.parametrize(
    ("script", "status", "output"),
    [
        ("tap_signal(SIGTERM, writable, True)", 0, "handled piped"),
        ("tap_signal(SIGTERM, writable, False)", 0, "piped"),
        ("tap_signal(SIGTERM, writable, True); untap_signal(SIGTERM)", 0, "handled silent"),
        ("untap_signal(SIGTERM)", 0, "handled silent"),
        ("signal.signal(SIGTERM, signal.SIG_IGN); tap_signal(SIGTERM, writable, True)", 0, "piped"),
        ("signal.signal(SIGTERM, signal.SIG_DFL); tap_signal(SIGTERM, writable, True)", -15, ""),
    ],
    ids=["chained", "not chained", "untapped", "never tapped", "ignored", "unhandled"],
)
def test_a_tapped_signal_reaches_the_pipe(run: Run, script: str, status: int, output: str) -> None:
    assert (status, output) == run(script + "; report()")


@pytest.mark.skipif(sys.platform != "linux", reason="the script knows Linux's `struct sigaction`")
def test_a_tap_stays_after_it_has_run_a_handler_with_three_arguments(run: Run) -> None:
    assert (0, "handled piped handled piped") == run(WITH_SIGINFO)


def test_a_full_pipe_does_not_keep_the_signal_from_its_handler(run: Run) -> None:
    assert (0, "handled piped") == run(FULL_PIPE)


@pytest.mark.parametrize("side", ["compiled"], indirect=True)
def test_a_handler_that_other_code_has_restored_does_not_call_itself(run: Run) -> None:
    assert (0, "handled piped") == run(RESTORED_BY_OTHER_CODE)


@pytest.mark.parametrize("side", ["compiled"], indirect=True)
def test_signals_do_not_crash_a_busy_interpreter(run: Run) -> None:
    """The traceback of `faulthandler` would crash Python 3.11 and 3.12 as they enter a generator."""
    assert (0, "") == run(BUSY)


@pytest.mark.skipif(sys.platform != "linux", reason="the script uses the exit handlers of glibc")
@pytest.mark.parametrize(
    ("later", "status"),
    [
        ("", -signal.SIGTERM),
        ("signal.signal(signal.SIGTERM, signal.SIG_DFL)", -signal.SIGTERM),
        ("signal.signal(signal.SIGTERM, signal.SIG_IGN)", 0),
    ],
    ids=["handled", "reset", "ignored"],
)
def test_a_piped_signal_after_the_end_of_the_interpreter_causes_no_crash(
    run: Run, later: str, status: int
) -> None:
    """A master of gunicorn can send SIGTERM to a worker that is already exiting."""
    assert (status, "") == run(LATE_SIGNAL.format(later=later))
