"""Formats the log of commands: lines of text, or for `cache node` also one JSON object per line."""

from __future__ import annotations

import json
import logging
import re
import sys
from datetime import UTC, datetime
from typing import Final

from cache.cli.tables import printable

TEXT_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s %(message)s"
EVENT: Final = re.compile(r"[a-z_]+(\.[a-z_]+)+(?=[ :]|$)")
"""The name with which the library's messages begin, such as `member.suspect`."""


def start_log(level: str, *, as_json: bool) -> None:
    """Send the log and Python's warnings to stderr."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if as_json else TextFormatter(TEXT_FORMAT))
    logging.basicConfig(level=level.upper(), handlers=[handler])
    logging.captureWarnings(as_json)


class TextFormatter(logging.Formatter):
    """Formats a record as text, with its control characters escaped. Line breaks stay, for tracebacks."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the lines of the record."""
        return "\n".join(map(printable, super().format(record).split("\n")))


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON, including its traceback."""

    def format(self, record: logging.LogRecord) -> str:
        """Return `time`, `level`, `logger` and `message`; `event` and `exception` if there is one."""
        message = record.getMessage()
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": message,
        }
        if event := EVENT.match(message):
            line["event"] = event[0]
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)
