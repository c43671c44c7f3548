"""Carries the member's log to the application's `logging`, and into a file.

The member cannot share a worker's standard error: whoever reads that until its end would wait for the member.
It writes its records to a named pipe instead, from which any one worker takes them.
"""

from __future__ import annotations

import json
import logging
import os
import select
from contextlib import suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Final

from cache.runtime.logs import GuardedLogger

PIPE: Final = "member.pipe"
LOG: Final = "member.log"
LOG_BYTES_MAX: Final = 1 << 20
PIPE_BYTES_MAX: Final = 1 << 20


def start_log(folder: Path) -> None:
    """Send this process's log to the workers and to the file."""
    file = RotatingFileHandler(folder / LOG, maxBytes=LOG_BYTES_MAX, backupCount=1)
    file.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[file, _ToWorkers(folder)], force=True)
    logging.captureWarnings(True)


def relay_log(folder: Path) -> None:
    """Log the member's records that no other worker has taken. This never waits."""
    with suppress(OSError):  # The pipe is empty, or no member has made it.
        descriptor = os.open(folder / PIPE, os.O_RDONLY | os.O_NONBLOCK)
        try:
            lines = os.read(descriptor, PIPE_BYTES_MAX).splitlines()
        finally:
            os.close(descriptor)
        for name, level, text in map(json.loads, lines):
            GuardedLogger(name).log(level, "%s", text)


class _ToWorkers(logging.Handler):
    """Writes each record as one line, in one atomic write. Records are dropped while the pipe is full."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("%(message)s"))
        with suppress(FileExistsError):
            os.mkfifo(folder / PIPE, 0o600)
        self._descriptor = os.open(folder / PIPE, os.O_RDWR | os.O_NONBLOCK)

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)
        while len(line := json.dumps([record.name, record.levelno, text])) >= select.PIPE_BUF:
            quarter = len(text) // 4  # A traceback has its cause at the end.
            text = f"{text[:quarter]} [see {LOG}] {text[-quarter:]}"
        with suppress(BlockingIOError):
            os.write(self._descriptor, f"{line}\n".encode())
