"""A headless Chromium, driven by its DevTools protocol."""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import aiohttp
import pytest

from tests.support.waiting import eventually

# Any: JSON values, in this whole module.

CHROMIUM: Final = shutil.which("chromium")
needs_chromium: Final = pytest.mark.skipif(CHROMIUM is None, reason="no chromium on PATH")

FLAGS: Final = (
    "--headless",
    "--no-sandbox",  # CI runs as root.
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
    "--hide-scrollbars",
    "--force-prefers-reduced-motion",
    "--remote-debugging-port=0",
)


class Page:
    """One tab."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse[bool]) -> None:
        self._socket = socket
        self._numbers = itertools.count(1)
        self.errors: list[str] = []
        """Exceptions of scripts, `console.error`, and violations of the content security policy."""

    async def call(self, method: str, **params: Any) -> Any:
        number = next(self._numbers)
        await self._socket.send_json({"id": number, "method": method, "params": params})
        while (message := await self._socket.receive_json(timeout=30)).get("id") != number:
            event = message.get("params", {})
            is_error = "exceptionDetails" in event or event.get("type") == "error"
            if is_error or event.get("entry", {}).get("source") == "security":
                self.errors.append(json.dumps(event)[:600])
        return message.get("result", {})

    async def open(self, url: str) -> None:
        await self.call("Page.navigate", url=url)

    async def evaluate(self, expression: str) -> Any:
        answer = await self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in answer, f"{expression}: {answer}"
        return answer.get("result", {}).get("value")

    async def text(self, selector: str) -> str:
        """Return the visible text of an element."""
        element = f"document.querySelector({selector!r})"
        return str(await self.evaluate(f"{element}?.checkVisibility() ? {element}.innerText : ''"))

    async def shows(self, selector: str, *texts: str) -> None:
        """Wait until an element shows all these texts."""
        seen = ""

        async def has_them() -> bool:
            nonlocal seen
            seen = await self.text(selector)
            return all(text in seen for text in texts)

        try:
            await eventually(has_them, within=40, what=f"{texts} in {selector}", interval=0.1)
        except AssertionError as error:
            raise AssertionError(f"{error}; it shows {seen!r}; errors: {self.errors}") from None

    async def click(self, selector: str) -> None:
        await self.evaluate(f"document.querySelector({selector!r}).click()")

    async def submit(self, selector: str, text: str) -> None:
        """Fill an input, and press the last button of its form."""
        await self.evaluate(
            f"{{ const input = document.querySelector({selector!r}); input.value = {json.dumps(text)};"
            " [...input.form.querySelectorAll('button')].at(-1).click() }"
        )

    async def photograph(self, name: str) -> None:
        """Store a screenshot in the folder that CACHE_SCREENSHOTS names, if it is set."""
        if folder := os.environ.get("CACHE_SCREENSHOTS"):
            data = base64.b64decode((await self.call("Page.captureScreenshot"))["data"])
            await asyncio.to_thread(Path(folder, f"{name}.png").write_bytes, data)


@asynccontextmanager
async def browser() -> AsyncIterator[Page]:
    """Yield a tab of a new browser. Fail at the end if a page had an error."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        command = [str(CHROMIUM), *FLAGS, f"--user-data-dir={folder}", "about:blank"]
        process = await asyncio.create_subprocess_exec(
            *command, stderr=subprocess.DEVNULL, start_new_session=True
        )
        try:
            async with aiohttp.ClientSession() as session:
                url = await _tab(session, Path(folder, "DevToolsActivePort"))
                async with session.ws_connect(url, max_msg_size=0) as socket:
                    page = Page(socket)
                    await page.call("Runtime.enable")
                    await page.call("Log.enable")
                    size = {"width": 1440, "height": 900, "deviceScaleFactor": 1, "mobile": False}
                    await page.call("Emulation.setDeviceMetricsOverride", **size)
                    yield page
                    assert "cannot be shown" not in await page.text("body")
                    assert [] == page.errors
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()


async def _tab(session: aiohttp.ClientSession, file: Path) -> str:
    urls: list[str] = []

    async def has_started() -> bool:
        with suppress(OSError, IndexError):
            port = (await asyncio.to_thread(file.read_text)).split()[0]
            async with session.get(f"http://127.0.0.1:{port}/json") as response:
                tabs = [tab for tab in await response.json() if tab["type"] == "page"]
                urls.extend(tab["webSocketDebuggerUrl"] for tab in tabs)
        return bool(urls)

    await eventually(has_started, within=60, what="the start of Chromium", interval=0.1)
    return urls[0]
