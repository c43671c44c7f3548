"""Finds the examples in the documentation and runs them.

The examples below one `## ` heading run in order, in one namespace and in their own process
(`python -m tests.docs.documented`, which reads them as JSON from standard input). They share an event loop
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
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[2]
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
    assert client.get("/price/apple").json == client.get("/price/apple").json == {"price": 3}
    assert client.put("/price/apple").status_code == 204
    assert names["price"].cache_info().loads == 1
    client.get("/price/apple")
    assert names["price"].cache_info().loads == 2
    assert client.get("/catalog").json == names["pages"].get("view//catalog") == {"apple": 3}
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
    app = names["app"]
    async with app.router.lifespan_context(app):
        assert await _ask(app, "GET", "/price/apple") == b"3"
        assert await _ask(app, "GET", "/price/apple") == b"3"
        assert names["price"].cache_info().loads == 1
        await _ask(app, "PUT", "/price/apple/4")
        assert await _ask(app, "GET", "/price/apple") == b"4"
        assert await _ask(app, "POST", "/views/apple") == b"1"
        assert await _ask(app, "POST", "/views/apple") == b"2"
        assert await _ask(app, "GET", "/report/today") == b'"report of today"'
        client = _client(app)
        views = [await client.post(f"/views/{item}") for item in "abcd"]
        assert [view.status_code for view in views] == [200, 200, 200, 429]
        assert 0 < int(views[-1].headers["retry-after"]) <= 60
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
    # The reader has added an option to LOCATION. The application must still open only one cache.
    caches = {"default": {"LOCATION": "cluster://siblings/shop?dump_lifetime=1h"}}
    import_module("django.conf").settings.configure(ALLOWED_HOSTS=["*"], CACHES=caches)


def _django(names: Names) -> None:
    memory = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings = import_module("django.conf").settings
    settings.DATABASES = {"default": memory}
    default = settings.CACHES["default"]
    assert default["LOCATION"].startswith(names["CACHES"]["default"]["LOCATION"])
    default["BACKEND"] = names["CACHES"]["default"]["BACKEND"]
    assert names["shop"] is names["SyncCache"].shared(default["LOCATION"])
    import_module("django").setup()
    request = import_module("django.test").RequestFactory().get("/")
    assert names["show"](request, "apple").content == b'{"price": 3}'
    assert names["show"](request, "apple").content == b'{"price": 3}'
    assert names["price"].cache_info().loads == 1
    names["change"](request, "apple")
    names["show"](request, "apple")
    assert names["price"].cache_info().loads == 2
    asyncio.run(names["show_async"](request, "apple"))
    names["catalog"](request)
    # Django replaces a broken database connection only in the thread of the request.
    names["price"] = lambda item: threading.get_ident()
    response = import_module("asgiref.sync").async_to_sync(names["show_async"])(request, "apple")
    assert json.loads(response.content) == {"price": threading.get_ident()}
    assert any("cache_page" in key for key in names["shop"].scan())
    names["shop"].close()


def _celery(names: Names) -> None:
    names["set_price"].apply(args=["apple", 3]).get()
    assert names["shop"].get("apple") == 3
    names["shop"].close()


async def _nightly(names: Names) -> None:
    made: list[str] = []

    async def make_report(day: str) -> None:
        made.append(day)

    names["make_report"] = make_report
    app, run_if_due = names["app"], names["run_if_due"]
    async with app.router.lifespan_context(app):  # The app's own timer runs today's job.
        hours = (datetime(2000, 1, 2, hour, tzinfo=UTC) for hour in (2, 3, 3, 23))
        await asyncio.gather(*map(run_if_due, hours))
        await run_if_due(datetime(2000, 1, 3, 3, tzinfo=UTC))
    assert [day for day in made if day < "2001"] == ["2000-01-02", "2000-01-03"]
    await _nightly_job_releases_its_lock_at_a_stop(names)


async def _nightly_job_releases_its_lock_at_a_stop(names: Names) -> None:
    app, shop, holding = names["app"], names["shop"], asyncio.Event()

    async def hold_lock(now: datetime) -> None:
        async with shop.lock("report", lease="1h"):
            holding.set()
            await asyncio.Event().wait()

    names["run_if_due"] = hold_lock
    async with app.router.lifespan_context(app):
        await holding.wait()
    async with shop:
        assert not await shop.lock("report").locked()


BEFORE: Final[Mapping[str, Callable[[Names], None]]] = {
    "docs/recipes.md, Django": _django_settings,
    "docs/integrations.md, dogpile.cache and SQLAlchemy": _dogpile_entry_point,
}
"""Set-up functions that run before a section's examples, by place."""

AFTERWARDS: Final[Mapping[str, Callable[[Names], Any]]] = {  # Any: None, or an awaitable of None
    "docs/recipes.md, FastAPI": _fastapi,
    "docs/jobs.md, FastAPI": _sign_up,
    "docs/recipes.md, Flask": _flask,
    "docs/recipes.md, Django": _django,
    "docs/recipes.md, Celery": _celery,
    "docs/integrations.md, limits and slowapi": _slowapi,
    "docs/integrations.md, Starlette sessions": _sessions,
    "docs/recipes.md, A nightly job": _nightly,
    "docs/quick_start.md, Worker processes": _visits,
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
