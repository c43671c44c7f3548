"""`WorkSource`: the interface between the dashboard and the jobs of an application."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol


class WorkSource(Protocol):
    """Durable work as the dashboard shows and changes it. A `ConfigError` means that there is none."""

    # Any: JSON values.

    async def read(self, name: str, query: Mapping[str, Any]) -> Any:
        """Return the response of the endpoint `name`."""

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        """Retry, cancel or signal runs; return a sentence on the result, or raise `ConfigError`."""
