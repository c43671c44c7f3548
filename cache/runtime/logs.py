"""The library's loggers. An application's filter, handler or record factory cannot make them raise.

A filter may need a request, and a handler may refuse to run on an event loop. Members log in the middle of
their state changes, and all of them log a death at once. Such an exception could stop every replica.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from typing import Any


class GuardedLogger(logging.LoggerAdapter[logging.Logger]):
    """Logs to the standard logger `name`. A message whose logging raises goes to standard error instead."""

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def log(self, level: int, msg: object, *args: object, **options: Any) -> None:
        """Log like `logging.Logger.log`. The record names the caller's file and line."""
        # Any: the keyword arguments of `logging.Logger.log`.
        cause = sys.exception() if options.get("exc_info") is True else options.get("exc_info")
        try:
            self.logger.log(level, msg, *args, stacklevel=2, **options)
        except Exception as error:  # noqa: BLE001  # An application's code may raise anything.
            text = str(msg) % args if args else msg
            with suppress(Exception):  # Standard error may be closed or absent.
                text = f"{text} error={cause!r}" if cause else text
                sys.stderr.write(f"{self.name}: {text} (logging this raised {error!r:.200})\n")
