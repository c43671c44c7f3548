"""Tasks that misbehave, for `cache worker`. Each attempt leaves its process id in a file."""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

from cache.durable import App, AppConfig, SyncApp, gather


def note(name: str) -> int:
    """Record an attempt, and return its number."""
    with Path(name).open("a") as file:
        file.write(f"{os.getpid()}\n")
    return len(Path(name).read_text().split())


def declare(url: str) -> SimpleNamespace:
    app = App(
        url, AppConfig(crashes_max=1, session_ttl=float(os.environ.get("SESSION_TTL", "300")))
    )
    mail = app.task(lambda: os.getpid(), name="mail", queue="mail")  # noqa: PLW0108
    return SimpleNamespace(mail=mail, jobs=SyncApp(app, worker=False), **_slow(app) | _harmful(app))


def _slow(app: App) -> dict[str, object]:
    limited = app.task(timeout=0.5, retries=1, backoff=0.01)

    @app.task
    def pid() -> int:
        return os.getpid()

    @app.task(retries=0)
    def held(name: str) -> int:
        note(name)
        while not Path("go").exists():
            threading.Event().wait(0.01)
        return os.getpid()

    @app.task(retries=0)
    async def bystander() -> int:
        note("bystander")
        while not Path("go").exists():  # noqa: ASYNC240
            await asyncio.to_thread(threading.Event().wait, 0.01)
        return os.getpid()

    @limited
    def blocks() -> None:
        note("blocks")
        threading.Event().wait()

    @limited
    def holds_the_gil() -> None:
        note("holds_the_gil")
        ctypes.PyDLL(None).sleep(600)

    @app.task(timeout=0.5, retries=0)
    async def swallows() -> None:
        note("swallows")
        while True:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    @limited
    async def yields() -> None:
        note("yields")
        await asyncio.Event().wait()

    @app.task
    async def first() -> int:
        return note("first")

    @app.task(retries=0)
    async def workflow(step: str) -> str:
        await first()
        try:
            await gather({"blocks": blocks, "holds_the_gil": holds_the_gil}[step].step())
        except TimeoutError as error:
            return str(error)
        return "in time"

    return locals()


def _harmful(app: App) -> dict[str, object]:
    @app.task(retries=0)
    def hog() -> None:
        note("hog")
        _kept = b"x" * 300 * 2**20
        threading.Event().wait()

    leaked = []

    @app.task(retries=0)
    def leak(total_bytes: int) -> int:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        leaked.append(b"x" * (total_bytes - pages * os.sysconf("SC_PAGE_SIZE")))
        return os.getpid()

    @app.task
    def crash() -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    @app.task(timeout=0.5, retries=0)
    def loops() -> None:
        try:
            while True:
                threading.Event().wait(0.01)
        finally:
            note("ended")

    @app.task(timeout=0.5, retries=1, backoff=0.01)
    async def blocks_the_loop(how: str) -> None:
        note("blocks_the_loop")
        while how == "spins":
            pass
        await asyncio.create_task(stand())

    async def stand() -> None:
        threading.Event().wait()

    @app.task
    async def freezes() -> None:
        note("freezes")
        threading.Event().wait()

    @app.task
    def freezes_with_a_program() -> None:
        program = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
        Path("frozen").write_text(f"{os.getpid()} {program.pid}")
        ctypes.PyDLL(None).sleep(600)

    return locals()
