"""A real PostgreSQL on a free loopback port. It can be restarted with its data."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.support.ports import free_port

PROGRAMS: Final = max(
    Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=shutil.which("initdb")
)
MISSING: Final = "no PostgreSQL server is installed (Debian: postgresql)"

USER: Final = "nobody" if os.geteuid() == 0 else None
"""The server refuses to run as root."""


class Postgres:
    """One server; its URL stays the same."""

    def __init__(self, folder: Path) -> None:
        self._data, self.port = folder / "data", free_port()
        self.url = f"postgresql://shop@127.0.0.1:{self.port}/postgres"
        if USER is not None:
            shutil.chown(folder, USER)
        self._run("initdb", "-U", "shop", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync")

    def _run(self, program: str, *arguments: str) -> None:
        assert PROGRAMS is not None, MISSING
        command = [str(Path(PROGRAMS).with_name(program)), "-D", str(self._data), *arguments]
        subprocess.run(command, cwd="/", user=USER, check=True, stdout=subprocess.DEVNULL)

    def start(self) -> None:
        """Start it, and return when it accepts connections."""
        options = f"-p {self.port} -h 127.0.0.1 -k ''"
        self._run("pg_ctl", "start", "-w", "-l", str(self._data / "log"), "-o", options)

    def kill(self) -> None:
        """Stop it without a checkpoint, unless it has stopped."""
        if (self._data / "postmaster.pid").exists():
            self._run("pg_ctl", "stop", "-w", "-m", "immediate")

    @property
    def process(self) -> int:
        """The id of its main process, which is not a child of this one."""
        return int((self._data / "postmaster.pid").read_text().split()[0])

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop all its processes during a `with` block, so that connections stay open and silent."""
        main = self.process
        os.kill(main, signal.SIGSTOP)
        listed = subprocess.run(["pgrep", "-P", str(main)], capture_output=True, check=False)
        processes = [*map(int, listed.stdout.split()), main]
        try:
            for process in processes:
                os.kill(process, signal.SIGSTOP)
            yield
        finally:
            for process in processes:
                os.kill(process, signal.SIGCONT)


@contextmanager
def postgres_server() -> Iterator[Postgres]:
    """Run a server in a temporary folder."""
    # The server's user may be unable to enter the temporary folder of root.
    with tempfile.TemporaryDirectory(dir=None if USER is None else "/tmp") as folder:
        server = Postgres(Path(folder))
        try:
            server.start()
            yield server
        finally:
            server.kill()
