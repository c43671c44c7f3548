"""Reports signals through pipes, because no handler in Python runs while the main thread waits in C code."""

from __future__ import annotations

import atexit
import faulthandler
import os
import select
import signal
import sys
from contextlib import suppress
from typing import Final

IS_TAP_SAFE: Final = sys.version_info >= (3, 13)
"""False if the handler of `tap_signal` can crash Python."""


def tap_signal(number: int, pipe: int, chains: bool) -> None:
    """Set a handler in C that writes to the nonblocking `pipe`. Any thread may call this.

    The handler restarts system calls. If `chains`, it also runs the handler that it has replaced.
    Call `untap_signal` before tapping a signal again.

    The handler writes a traceback of the interrupted thread,
    which occasionally crashes Python 3.11 and 3.12.
    """
    faulthandler.register(number, pipe, all_threads=False, chain=chains)


def untap_signal(number: int, /) -> None:
    """Restore the handler that `tap_signal` has replaced, whichever one is current. Idempotent."""
    faulthandler.unregister(number)


_PIPED_SIGNALS: Final[set[int]] = set()
"""The signals that `write_at_signal` has given a handler. Handlers belong to the whole process."""


def pipe_for_signal(number: int) -> int:
    """Return a new pipe that becomes readable at a signal; see `write_at_signal`.

    The signal interrupts system calls, as it does with a handler in Python.
    """
    readable, writable = os.pipe()
    write_at_signal(number, writable)
    signal.siginterrupt(number, True)
    return readable


def write_at_signal(number: int, pipe: int) -> None:
    """Write to `pipe` at a signal, until the next call or `signal.signal`. The current handler still runs.

    A forked child must call `end_pipe_for_signal`.
    """
    if number in _PIPED_SIGNALS:
        end_pipe_for_signal(number)
    os.set_blocking(pipe, False)
    tap_signal(number, pipe, chains=True)
    _PIPED_SIGNALS.add(number)


def end_pipe_for_signal(number: int) -> None:
    """Remove the handler of `write_at_signal`, and keep a `SIG_IGN` or `SIG_DFL` that was set since."""
    handler = signal.getsignal(number)
    untap_signal(number)
    _PIPED_SIGNALS.discard(number)
    if isinstance(handler, signal.Handlers):
        with suppress(ValueError):  # Only the main thread can set a handler.
            signal.signal(number, handler)


def wait_readable(*pipes: int, timeout: float | None = None) -> bool:
    """Wait until one of the pipes has data, for at most `timeout` seconds, and return whether one has."""
    poll = select.poll()
    for pipe in pipes:
        poll.register(pipe, select.POLLIN)
    return bool(poll.poll(None if timeout is None else 1000 * timeout))


@atexit.register  # At import, so that it runs after the exit handlers that close the caches.
def _end_pipes() -> None:
    """Remove the handlers of `write_at_signal` while Python can still reset its own.

    `faulthandler` would otherwise restore Python's handler after that reset. A late signal would then run it
    without an interpreter, and crash the process.
    """
    for number in list(_PIPED_SIGNALS):
        end_pipe_for_signal(number)
