"""Starts member processes with and without the compiled core in turn."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest.mock import patch

from cache.native.choice import PURE_VARIABLE
from cache.testing.worlds.processes import ProcessBackend, ProcessesWorld


@contextmanager
def mixed_members() -> Iterator[list[bool]]:
    """Alternate the sides, the compiled one first. Yields whether each started member loaded the core."""
    launch, settings = ProcessesWorld._launch, cycle("01")
    loaded: list[bool] = []

    async def launch_next(
        world: ProcessesWorld,
        index: int,
        config: Any,
        prefix: list[str],
        transport: Any,  # Any: passed on
    ) -> ProcessBackend:
        prefix = [*prefix, "env", f"{PURE_VARIABLE}={next(settings)}"]
        member = await launch(world, index, config, prefix, transport)
        mapped = Path(f"/proc/{member.process.pid}/maps").read_text()  # noqa: ASYNC240
        loaded.append("cache/native/_core" in mapped)
        return member

    with patch.object(ProcessesWorld, "_launch", launch_next):
        yield loaded
