"""Node processes of the demo: started with `python -m cache node`, always stopped again by their id."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from cache.runtime.asyncio_cleanup import time_limit

START_TIMEOUT: Final = 60.0
"""Seconds until a started process must be ready; generous, for slow and shared machines."""

EXIT_TIMEOUT: Final = 15.0
LOG_TAIL_BYTES: Final = 2000


class ProcessError(Exception):
    """A node process failed to start or to exit."""


class NodeProcess:
    """One running `cache node`, from `ProcessGroup.start`."""

    def __init__(self, process: asyncio.subprocess.Process, name: str, log: Path) -> None:
        self._process = process
        self._log = log
        self.name = name
        self.id = ""
        self.address = ""

    @property
    def pid(self) -> int:
        """Process id."""
        return self._process.pid

    def is_running(self) -> bool:
        """Return whether the process has not ended yet."""
        return self._process.returncode is None

    def kill(self) -> None:
        """Send SIGKILL."""
        with suppress(ProcessLookupError):
            self._process.kill()

    async def wait_ready(self) -> None:
        """Read the ready line and learn the node's id and address.

        Raises:
            ProcessError: the process exited, or was not ready in time. The message includes its log.
        """
        event = await self._read_event("ready", START_TIMEOUT)
        self.id, self.address = event["id"], event["address"]

    async def wait_exit(self) -> int:
        """Return the exit code; minus the signal's number for a process that was killed.

        Raises:
            ProcessError: the process did not exit within `EXIT_TIMEOUT`.
        """
        try:
            async with time_limit(EXIT_TIMEOUT):
                return await self._process.wait()
        except TimeoutError as error:
            raise ProcessError(f"{self.name} (pid {self.pid}) did not exit") from error

    def log_tail(self) -> str:
        """Return the end of the process's log."""
        with suppress(OSError):
            return self._log.read_bytes()[-LOG_TAIL_BYTES:].decode("utf-8", "replace").strip()
        return ""

    async def _read_event(self, kind: str, within: float) -> dict[str, Any]:  # Any: JSON values
        assert self._process.stdout is not None, "started with a pipe"
        try:
            async with time_limit(within):
                line = await self._process.stdout.readline()
        except TimeoutError as error:
            raise ProcessError(
                f"{self.name}: not {kind} in {within} s\n{self.log_tail()}"
            ) from error
        try:
            event: dict[str, Any] = json.loads(line)
        except ValueError as error:
            raise ProcessError(f"{self.name}: exited early\n{self.log_tail()}") from error
        if event.get("event") != kind:
            raise ProcessError(f"{self.name}: {line!r} instead of {kind}\n{self.log_tail()}")
        return event


class ProcessGroup:
    """Starts node processes, and kills the remaining ones in `stop`."""

    def __init__(self, folder: Path, *, secret: str, options: Sequence[str]) -> None:
        self._folder = folder
        self._options = options
        # The secret goes in the environment, because every user of the machine can read arguments.
        self._environment = {**os.environ, "CACHE_SECRET": secret, "PYTHONUNBUFFERED": "1"}
        self._started: list[NodeProcess] = []

    async def start(self, name: str, peers: Sequence[str]) -> NodeProcess:
        """Start a node and return when it is ready."""
        arguments = ["-m", "cache", "node", "--json", "--stop-at-eof", "--bind", "127.0.0.1:0"]
        arguments += ["--name", name, "--url=", *self._options]  # It ignores CACHE_URL.
        for peer in peers:
            arguments += ["--peer", peer]
        log = self._folder / f"{name}.log"
        with log.open("wb") as stderr:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *arguments,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=stderr,
                env=self._environment,
                start_new_session=True,  # Ctrl-C is only for the demo, which then stops its nodes.
            )
        node = NodeProcess(process, name, log)
        self._started.append(node)
        await node.wait_ready()
        return node

    async def stop(self) -> None:
        """Kill the running processes, and wait until they exit."""
        running = [node for node in self._started if node.is_running()]
        for node in running:
            node.kill()
        for node in running:
            await node.wait_exit()
