"""Finds the examples in the documentation and runs them.

The examples below one `## ` heading run in order, in one namespace and in their own process
(`python -m tests.integration.docs.documented`, which reads them as JSON from standard input). They share an
event loop
and may use top-level `await`, as in `python -m asyncio`. A function in `AFTERWARDS` stands in for the
framework and calls the application that a section defines.

A block that cannot run by itself begins with ```python title="fragment", and is only compiled.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import json
import logging
import re
import sys
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[3]
PAGES: Final = tuple(
    str(path.relative_to(ROOT))
    for path in sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
)
FRAGMENT: Final = 'python title="fragment"'
LANGUAGES: Final = ("", "python", FRAGMENT, "sh", "sql", "toml", "yaml", "text")
BLOCK: Final = re.compile(r"^```([^\n]*)\n(.*?)^```$|^## ([^\n]*)$", re.MULTILINE | re.DOTALL)

Names = dict[str, Any]  # Any: whatever an example defines


@dataclass(frozen=True)
class Block:
    """One fenced block of a page."""

    page: str
    section: str
    line: int
    language: str
    text: str

    @property
    def place(self) -> str:
        """The page and section of the block, for tracebacks."""
        return f"{self.page}, {self.section or 'top'}"

    def code(self) -> CodeType:
        """Compile the block with the line numbers of its page."""
        text = "\n" * self.line + self.text
        code: CodeType = compile(
            text, self.place, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True
        )
        return code


def blocks_of(page: str) -> list[Block]:
    """Return the fenced blocks of a page, in order."""
    text = (ROOT / page).read_text("utf-8")
    found, section = [], ""
    for match in BLOCK.finditer(text):
        if match[3] is not None:
            section = match[3].strip()
            continue
        line = text.count("\n", 0, match.start()) + 1
        found.append(Block(page, section, line, match[1].strip(), match[2]))
    return found


def _nothing(_: Names) -> None:
    pass


def _flask(names: Names) -> None:
    client = names["app"].test_client()
    assert client.get("/catalog").json == names["pages"].get("view//catalog") == {"apple": 3}
    assert names["shop"].get("price:apple") == 3
    assert [client.post(f"/basket/{item}").json for item in "ab"] == [["a"], ["a", "b"]]
    assert client.post("/basket/c").status_code == 429


def _client(app: Any) -> Any:  # Any: an ASGI application, and a client that is imported late
    httpx = import_module("httpx")
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="https://shop.test")


async def _slowapi(names: Names) -> None:
    client = _client(names["app"])
    assert [(await client.get("/search")).status_code for _ in range(3)] == [200, 200, 429]


async def _sessions(names: Names) -> None:
    ada, bob = _client(names["app"]), _client(names["app"])
    async with names["sessions"] as sessions:
        assert [(await one.post("/visits")).json() for one in (ada, ada, bob)] == [1, 2, 1]
        await ada.post("/logout")
        assert [await sessions.ttl(key) <= 3600 async for key in sessions.scan()] == [True]
        # The application's own entries must not evict the sessions.
        async with import_module("cache").open("cluster://siblings/shop") as shop:
            assert shop.node.id != sessions.node.id


def _dogpile_entry_point(_: Names) -> None:
    """Register the backend, because the package may run without an installation."""
    import_module("dogpile.cache").register_backend(
        "cachegrid", "cache.integrations.dogpile", "Backend"
    )


async def _ask(app: Any, method: str, path: str) -> bytes:  # Any: an ASGI application
    response = await _client(app).request(method, path)
    return bytes(response.raise_for_status().content)


async def _sign_up(names: Names) -> None:
    api = names["api"]
    async with api.router.lifespan_context(api):
        assert (await _client(api).post("/users/ada")).json() == {"run": "welcome-ada"}
        assert await names["jobs"].run("welcome-ada").result() is None


async def _fastapi(names: Names) -> None:
    app, client = names["app"], _client(names["app"])
    assert [(await client.get("/products/apple")).json()["price"] for _ in range(2)] == [3, 3]
    assert names["product"].cache_info().loads == 1
    changes = [await client.put(f"/products/apple?price={price}") for price in (4, 5, 6)]
    assert [change.status_code for change in changes] == [200, 200, 429]
    assert 0 < int(changes[-1].headers["retry-after"]) <= 60
    assert await _ask(app, "GET", "/products/apple") == b'{"name":"apple","price":5}'
    assert await _ask(app, "GET", "/report/today") == b'"report of today"'
    assert ["age" in (await client.get("/catalog")).headers for _ in range(2)] == [False, True]


async def _products(names: Names) -> None:
    app, counts = names["app"], names["show_product"].cache_info
    assert [await _ask(app, "GET", "/products/7") for _ in range(2)] == [b'{"id":7}'] * 2
    assert counts().loads == 1
    await _ask(app, "PUT", "/products/7")
    assert not await names["shop"].exists("product:7")


async def _visits(names: Names) -> None:
    assert [await _ask(names["app"], "GET", "/visits/home") for _ in range(2)] == [b"1", b"2"]


def _django_settings(_: Names) -> None:
    """Configure Django with the section's first block."""
    settings: Names = {}
    exec(
        next(one for one in blocks_of("docs/frameworks.md") if "CACHES" in one.text).code(),
        settings,
    )
    memory = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    import_module("django.conf").settings.configure(
        CACHES=settings["CACHES"], DATABASES={"default": memory}
    )
    import_module("django").setup()


def _django(names: Names) -> None:
    request = import_module("django.test").RequestFactory().get("/")
    assert names["show"](request, "apple").content == b'{"price": 3}'
    assert names["show"](request, "apple").content == b'{"price": 3}'
    assert names["price"].cache_info().loads == 1
    names["change"](request, "apple")
    names["show"](request, "apple")
    assert names["price"].cache_info().loads == 2
    asyncio.run(names["show_async"](request, "apple"))
    # Django replaces a broken database connection only in the thread of the request.
    names["price"] = lambda item: threading.get_ident()
    response = import_module("asgiref.sync").async_to_sync(names["show_async"])(request, "apple")
    assert json.loads(response.content) == {"price": threading.get_ident()}


BEFORE: Final[Mapping[str, Callable[[Names], None]]] = {
    "docs/frameworks.md, Django": _django_settings,
    "docs/frameworks.md, dogpile.cache and SQLAlchemy": _dogpile_entry_point,
}
"""Set-up functions that run before a section's examples, by place."""

AFTERWARDS: Final[Mapping[str, Callable[[Names], Any]]] = {  # Any: None, or an awaitable of None
    "docs/jobs.md, FastAPI": _sign_up,
    "docs/frameworks.md, FastAPI": _fastapi,
    "docs/frameworks.md, Flask": _flask,
    "docs/frameworks.md, Django": _django,
    "docs/frameworks.md, Rate limits": _slowapi,
    "docs/frameworks.md, Sessions in Starlette and aiohttp": _sessions,
    "docs/quick_start.md, Share it between workers": _visits,
    "README.md, top": _products,
}
"""Functions that exercise the objects that a section's examples created, by place."""


def run(blocks: list[Block]) -> None:
    """Run the blocks of one section."""
    module = sys.modules["__main__"] = ModuleType("__main__")  # Pickle looks for classes in it.
    names: Names = module.__dict__
    place = blocks[0].place
    BEFORE.get(place, _nothing)(names)
    with asyncio.Runner() as runner:

        async def finish(step: Any) -> None:  # Any: an awaitable
            await step

        for block in blocks:
            code = block.code()
            if code.co_flags & inspect.CO_COROUTINE:
                runner.run(finish(eval(code, names)))
            else:
                exec(code, names)
        done = AFTERWARDS.get(place, _nothing)(names)
        if done is not None:
            runner.run(finish(done))


if __name__ == "__main__":
    # A test cluster stops its members abruptly. Whether a survivor reports that death first is a race.
    logging.getLogger("cache.cluster.monitoring.history").setLevel(logging.ERROR)
    run([Block(**fields) for fields in json.load(sys.stdin)])
