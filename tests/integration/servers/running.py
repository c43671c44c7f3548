"""A web server that a test has started."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import aiohttp


@dataclass(frozen=True)
class RunningServer:
    """A server's process, its client, and the folder with its application and log."""

    process: asyncio.subprocess.Process
    session: aiohttp.ClientSession
    folder: Path

    async def post(self, path: str) -> str | None:
        """Return the response, or None if the server dropped the request."""
        with suppress(aiohttp.ClientError):
            async with self.session.post(path) as response:
                return await response.text()
        return None
