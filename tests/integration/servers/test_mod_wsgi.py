"""The entries of a member survive a reload of a real Apache with mod_wsgi."""

from __future__ import annotations

import asyncio
import os
import signal
import site
import stat
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import aiohttp
import pytest

import cache
from tests.integration.servers.running import RunningServer
from tests.integration.waiting import eventually
from tests.ports import free_port, host_address

MODULES: Final = Path("/usr/lib/apache2/modules")
MOD_WSGI: Final = MODULES / f"mod_wsgi.so-3.{sys.version_info.minor}"

IS_SYSTEM_PYTHON: Final = sys.base_prefix == "/usr"

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(
        not (MOD_WSGI.exists() and IS_SYSTEM_PYTHON),
        reason="no mod_wsgi for this Python (Debian: libapache2-mod-wsgi-py3)",
    ),
]

SETTINGS: Final = """
LoadModule mpm_event_module {modules}/mod_mpm_event.so
LoadModule authz_core_module {modules}/mod_authz_core.so
LoadModule wsgi_module {mod_wsgi}
Listen 127.0.0.1:{port}
ServerName localhost
ServerRoot {folder}
PidFile pid
ErrorLog log
User nobody
Group nogroup
WSGISocketPrefix {folder}/wsgi
WSGIDaemonProcess shop home={folder} python-path={paths}
WSGIProcessGroup shop
WSGIScriptAlias / {folder}/app.py
"""

APPLICATION: Final = """
import asyncio, os, pathlib, threading, time
import cache, mod_wsgi
from cache.durable import App, SyncApp

def open_shop():
    url = "cluster://siblings/shop?advertise=ADDRESS&secret=only-for-tests&directory="
    return cache.SyncCache.shared(url + os.path.abspath("members"))

def open_late():
    is_notified = threading.Event()
    mod_wsgi.subscribe_shutdown(lambda *_, **__: is_notified.set())
    pathlib.Path("held").touch()
    is_notified.wait()
    time.sleep(0.1)  # A subscriber that is added during the notification still gets it.
    try:
        open_shop().get("n")
    finally:
        time.sleep(90)

def run_endless_task():
    global jobs
    app, is_running = App("local://"), threading.Event()

    @app.task(name="work")
    async def work() -> None:
        is_running.set()
        await asyncio.Event().wait()

    jobs = SyncApp(app)
    jobs.submit(work)
    return is_running.wait()

def application(request, start_response):
    actions = {"/incr": lambda: open_shop().incr("n"), "/late": open_late, "/task": run_endless_task}
    result = actions[request["PATH_INFO"]]()
    start_response("200 OK", [])
    return [str(result).encode()]
"""


class Apache(RunningServer):
    """A running Apache and its client."""

    async def until_started(self, times: int) -> None:
        async def has_started() -> bool:
            return times == (self.folder / "log").read_text().count("resuming normal operations")

        await eventually(has_started, within=90, what=f"start number {times}")


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder with the application. Apache runs it as `nobody` if root starts the tests."""
    files = [Path(cache.__file__), Path(aiohttp.__file__)]
    is_public = all(
        one.stat().st_mode & stat.S_IROTH for file in files for one in (file, *file.parents)
    )
    if os.geteuid() == 0 and not is_public:
        pytest.skip("the user `nobody` cannot read this package or its dependencies")
    with tempfile.TemporaryDirectory(prefix="ap") as made:
        Path(made).chmod(0o1777)
        Path(made, "app.py").write_text(APPLICATION.replace("ADDRESS", host_address(made)))
        Path(made, "log").touch()
        yield Path(made)


@pytest.fixture
async def apache(folder: Path) -> AsyncIterator[Apache]:
    port = free_port()
    paths = ":".join([str(Path(cache.__file__).parents[1]), *site.getsitepackages()])
    (folder / "settings").write_text(
        SETTINGS.format(modules=MODULES, mod_wsgi=MOD_WSGI, port=port, folder=folder, paths=paths)
    )
    process = await asyncio.create_subprocess_exec(
        *("/usr/sbin/apache2", "-f", folder / "settings", "-D", "FOREGROUND"),
        env={"PATH": os.defpath},
        start_new_session=True,
    )
    try:
        connector = aiohttp.TCPConnector(force_close=True)
        async with aiohttp.ClientSession(
            f"http://127.0.0.1:{port}", connector=connector
        ) as session:
            server = Apache(process, session, folder)
            await server.until_started(1)
            yield server
    finally:
        with suppress(ProcessLookupError, TimeoutError):
            process.terminate()  # Apache removes its semaphores only at an orderly end.
            await asyncio.wait_for(process.wait(), 30)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        sys.stdout.write((folder / "log").read_text())  # pytest shows it after a failure.


async def test_reloads_keep_the_entries_despite_a_running_task_and_a_late_cache(
    apache: Apache,
) -> None:
    async def is_held() -> bool:
        return (apache.folder / "held").exists()

    assert await apache.post("/incr") == "1"
    assert await apache.post("/task") == "True"
    apache.process.send_signal(signal.SIGUSR1)
    await apache.until_started(2)

    async with asyncio.TaskGroup() as group:
        group.create_task(apache.post("/late"))
        await eventually(is_held, within=90, what="a request that has not opened the cache")
        apache.process.send_signal(signal.SIGUSR1)
        await apache.until_started(3)

    assert await apache.post("/incr") == "2"
