"""The type of the function that the hooks for servers call."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Protocol


class Leave(Hashable, Protocol):
    """The function that closes the apps and caches of this process."""

    def __call__(self, task_timeout: float | None = None) -> None:
        """See `LoopThread.exit_early`."""
