"""An application with a run in every state. The release leaves them, and the checkout continues them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from cache.durable import App, AppConfig, Fatal, Run, Workers, signal, sleep, token
from tests.integration.releases.application import CENTURY, Account

FIRST, SECOND, CHECKOUT = "first", "second", "checkout"
"""The release runs twice, with different code. Its second worker is killed."""


class States:
    """`calls` has the name of each function that has run, and a result names the code that made it."""

    def __init__(self, url: str, code: str) -> None:
        tags = {FIRST: [], SECOND: ["early"], CHECKOUT: ["early", "late"]}[code]
        config = AppConfig(
            keep_keyed=CENTURY,
            keep_failed=CENTURY,
            cleanup_timeout=3600,
            leave_timeout=0.1,
            worker_name="worker",
            tags=tags,
        )
        self.app = app = App(url, config=config)
        self.accounts = app.entity(Account)
        self.calls: list[str] = []
        self.tokens: asyncio.Queue[int] = asyncio.Queue()

        async def work(name: str) -> str:
            self.calls.append(name)
            return f"{name} by {code}"

        step = app.task(name="step")(work)
        early = app.task(name="early", on=Workers(tags=["early"]))(work)
        late = app.task(name="late", on=Workers(tags=["late"]))(work)

        async def hang(name: str) -> str:
            self.calls.append(name)
            if code != CHECKOUT:
                await asyncio.Event().wait()
            return f"{name} by {code}"

        self.queued = app.task(name="queued", concurrency=1)(hang)
        self._declare_waits(code, step, app.task(name="stuck")(hang))
        self._declare_parents(code, early, late)

        @app.singleton
        async def leader() -> None:
            self.tokens.put_nowait(token())
            await asyncio.Event().wait()

    def _declare_waits(self, code: str, step: Any, stuck: Any) -> None:
        app = self.app

        @app.task(name="running")
        async def running() -> list[str]:
            return [await step("before the kill"), await stuck("at the kill")]

        @app.task(name="sleeping")
        async def sleeping() -> None:
            await sleep(CENTURY)

        @app.task(name="signalled")
        async def signalled() -> list[str]:
            return [await signal(name, str) for name in ("go", "note", "note")]

        @app.task(name="changed")
        async def changed() -> list[str]:
            return [await step("other" if code == SECOND else "kept"), await signal("go", str)]

        @app.task(name="failed")
        async def failed() -> str:
            paid = await step("paid")
            if code != CHECKOUT:
                raise Fatal("no stock")
            return paid

        @app.task(name="cancelled")
        async def cancelled() -> None:
            await step("booked")
            try:
                await signal("never")
            except asyncio.CancelledError:
                await stuck("refund")
                raise

        @app.task(name="awaiting")
        async def awaiting() -> list[str]:
            return await signalled.run("signalled").result()

        self.first: list[Any] = [sleeping, signalled, changed, failed, awaiting]
        self.second = [running, cancelled]

    def _declare_parents(self, code: str, early: Any, late: Any) -> None:
        app = self.app

        @app.task(name="child_waits")
        async def child_waits() -> str:
            return await late("late child")

        @app.task(name="child_is_cancelled")
        async def child_is_cancelled() -> str:
            return await late("unwanted child")

        async def child_ended() -> str:
            return await early("early child")

        self.first += [child_waits, child_is_cancelled]
        if code != SECOND:
            self.first.append(app.task(name="child_ended")(child_ended))


async def until(check: Callable[[], Awaitable[object] | object]) -> None:
    """Wait until `check` returns something true, which may be awaitable."""
    while not (await found if isinstance(found := check(), Awaitable) else found):  # noqa: ASYNC110
        await asyncio.sleep(0)


async def reaches(run: Run[Any], word: str) -> None:
    """Wait until `word` is the state of a run, or the reason for its wait."""

    async def has_reached() -> bool:
        status = await run.status()
        return word in (status.state, status.why)

    await until(has_reached)
