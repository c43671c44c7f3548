"""The settings that a child gets, and the reports that it sends back, each as a line of JSON."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cache.database.jobs.kills import Culprit
from cache.values.options import MEMORY


class WorkerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The options of the command."""

    loader: str
    """A function as `module:name`. Each process calls it with `arguments` to get the `App`."""
    arguments: list[str]
    processes: int
    threads: int
    memory_bytes_max: int | None
    log_level: str
    queues: list[str] = []
    tags: list[str] = []
    """If they are given, these two replace those of the app's `AppConfig`."""


def memory_size(text: str) -> int:
    """Return the bytes of `--memory-max`, or raise `ValueError`."""
    size: int = MEMORY.read("--memory-max", text)
    return size


def names_in(given: Iterable[str]) -> list[str]:
    """Return the names of an option that may be repeated, and may list several with commas."""
    return [name.strip() for one in given for name in one.split(",")]


class Joining(msgspec.Struct, frozen=True, tag=True):
    """The app has started, and may claim runs under this name."""

    worker: str
    pid: int
    """That of the interpreter. On Windows, the program of a virtual environment only starts it."""


class Armed(msgspec.Struct, frozen=True, tag=True):
    """An attempt with a timeout has begun."""

    number: int
    culprit: Culprit
    text: str
    """The message of its `TimeoutError`."""
    kill_at: float
    """An instant of the monotonic clock, which all processes of a host share."""


class Disarmed(msgspec.Struct, frozen=True, tag=True):
    """The code of that attempt has ended, with all its threads."""

    number: int


class Leaving(msgspec.Struct, frozen=True, tag=True):
    """The app has begun to close."""


class Beat(msgspec.Struct, frozen=True, tag=True):
    """The event loop runs."""


class Retiring(msgspec.Struct, frozen=True, tag=True):
    """It has code that cannot be stopped. It claims nothing more, and lets its other runs end."""


class Drained(msgspec.Struct, frozen=True, tag=True):
    """Those have ended, and their outcomes are stored."""


Report = Joining | Armed | Disarmed | Leaving | Beat | Retiring | Drained
