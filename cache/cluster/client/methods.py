"""Calls a method of a map by its name, as `CallMap` and the command line do."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Any


async def call_method(
    entries: object, method: str, arguments: Mapping[str, Any]
) -> Any:  # Any: as the map's method
    """Call a map method by name. Positional arguments are under the key "positional".

    The items of an asynchronous iterator are returned as a list.
    """
    named = {name: value for name, value in arguments.items() if name != "positional"}
    called = getattr(entries, method)(*arguments.get("positional", ()), **named)
    return [one async for one in called] if isinstance(called, AsyncIterator) else await called
