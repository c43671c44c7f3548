"""Runs each member as a process on loopback. Kills are SIGKILL, and pauses are SIGSTOP.

With `faults=True`, a proxy in the test's process injects network faults.
"""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from cache.cluster.client.client import ClusterClient
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.net.system import system_environment
from cache.cluster.net.transport import Transport
from cache.errors import ConfigError
from cache.testing.worlds.base import UnsupportedFaultError
from cache.testing.worlds.machine import RealMachine

READY_TIMEOUT: Final = 60.0
"""Seconds for a process to serve; generous, because test machines are shared."""

EXIT_TIMEOUT: Final = 30.0
LOG_TAIL_BYTES: Final = 4000


class ProcessBackend:
    """A member in a process, and the client that talks to it."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self.log = log
        self.id = MemberId("")
        self.address = Address("")
        self._client: ClusterClient | None = None

    async def connect(self, config: ClusterConfig, transport: Transport | None) -> None:
        """Wait for the ready line and open the client, over `transport` if there is one.

        Raises:
            AssertionError: the process ended or was not ready in time; says what it logged.
        """
        line = await asyncio.wait_for(self._read_line(), READY_TIMEOUT)
        assert line, f"the member's process ended early:\n{self.log_tail()}"
        ready = json.loads(line)
        self.id, self.address = MemberId(ready["id"]), Address(ready["address"])
        environment = system_environment()
        if transport is not None:
            environment = replace(environment, transport=lambda _: transport)
        self._client = ClusterClient(
            [self.address],
            cluster_name=config.cluster_name,
            secret=config.secret,
            environment=environment,
        )
        self._member = self._client.member(self.address)

    async def _read_line(self) -> bytes:
        assert self.process.stdout is not None, "started with a pipe"
        return await asyncio.to_thread(self.process.stdout.readline)

    def log_tail(self) -> str:
        """Return the end of what the process logged."""
        return self.log.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace")

    async def call(self, map_name: str, method: str, arguments: Mapping[str, Any]) -> Any:
        """Call a map method on the member."""
        return await self._member.call(map_name, method, **arguments)

    async def inspect(self, what: str) -> Any:
        """Query the member's state; see `Node.inspect`."""
        return await self._member.inspect(what)

    async def drain(self) -> Mapping[str, Any]:
        """Let the member leave gracefully, and return its drain result."""
        return await self._member.drain()

    async def close(self) -> None:
        """Kill the process if it still runs, at once, and wait for its end."""
        with suppress(ProcessLookupError):
            self.process.kill()
        if self._client is not None:
            await self._client.close()
        await self.wait()

    async def wait(self) -> None:
        """Wait until the process has ended."""
        await asyncio.wait_for(asyncio.to_thread(self.process.wait), EXIT_TIMEOUT)
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                with suppress(BrokenPipeError):
                    pipe.close()


class ProcessesWorld(RealMachine):
    """Real processes, real time. `faults` puts the fault-injecting proxy between members."""

    def __init__(self, *, faults: bool = False) -> None:
        super().__init__(faults=faults)
        self._members: dict[int, ProcessBackend] = {}
        self._count = 0

    async def start(self, index: int, config: ClusterConfig) -> ProcessBackend:
        """Start a process and return when its node serves."""
        if self._relays is not None:
            await self._relays.open()
        return await self._launch(index, config, [], None)

    async def _launch(
        self, index: int, config: ClusterConfig, prefix: list[str], transport: Transport | None
    ) -> ProcessBackend:
        """Start a member by a command with `prefix` in front of it; reach it over `transport`."""
        self._count += 1
        log = self.folder() / f"{self._count}-{config.name}.log"
        with log.open("wb") as stderr:
            process = subprocess.Popen(
                [*prefix, sys.executable, "-m", "cache.testing.worlds.process_main"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                start_new_session=True,
            )
        backend = ProcessBackend(process, log)
        assert process.stdin is not None, "started with a pipe"
        try:
            relays = None if self._relays is None else self._relays.settings(index)
            process.stdin.write(_pickled(config, relays))
            process.stdin.flush()
            await backend.connect(config, transport)
        except BaseException:
            await backend.close()
            raise
        self._members[index] = backend
        return backend

    async def kill(self, index: int, *, power_loss: bool = False) -> None:
        """Send SIGKILL."""
        if power_loss:
            raise UnsupportedFaultError("power_loss: real processes")
        await self._members.pop(index).close()
        self._left(index)

    async def clean_up(self, index: int) -> None:
        """Wait for a member that left; it ends by itself."""
        backend = self._members.pop(index)
        await backend.wait()
        await backend.close()
        self._left(index)

    async def pause(self, index: int) -> None:
        """Send SIGSTOP."""
        os.kill(self._members[index].process.pid, signal.SIGSTOP)

    async def resume(self, index: int) -> None:
        """Send SIGCONT."""
        os.kill(self._members[index].process.pid, signal.SIGCONT)

    async def close(self) -> None:
        """Kill every process by its id, stop the proxy, and remove the members' files."""
        try:
            await self._close_clients()
            for index in sorted(self._members):
                await self._members[index].close()
            self._members.clear()
        finally:
            await self._close_rest()


def _pickled(config: ClusterConfig, relays: object) -> bytes:
    """Return the standard input of `process_main`.

    Raises:
        ConfigError: a setting cannot be pickled.
    """
    try:
        return pickle.dumps(sys.path) + pickle.dumps((config, relays))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise ConfigError(
            f"a member in its own process needs settings that can be pickled: {error}. "
            'Define stores and callbacks at the top of a module, or use the world "sockets".'
        ) from error
