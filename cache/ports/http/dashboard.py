"""The endpoints of both pages: the cluster, the requests to join, and durable work if there is a source."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any, Final, Literal

from cache.cluster.admission.requests import JoinRequest
from cache.cluster.monitoring.observer import Observer
from cache.cluster.monitoring.report_types import EventText, ViewedMember, validated
from cache.cluster.monitoring.view_types import Problem
from cache.cluster.work_link import WorkSource
from cache.errors import CacheError, ConfigError
from cache.ports.http.server import Endpoint
from cache.runtime.asyncio_cleanup import time_limit

# Any: JSON values, in this whole module.

Review = Callable[[Literal["pending", "approve", "reject"], str], Awaitable[object]]
"""Lists or decides requests to join, like `RemoteMember.review_joins`."""

LISTS: Final = ("failed", "waiting", "tasks", "schedules", "singletons")
CHANGES_MAX: Final = 20
"""Number of changes that appear among the events."""

JOINS_TIMEOUT: Final = 1.0


class _Change(EventText):
    """A change that somebody made on this dashboard."""

    id: str


class Dashboard:
    """Provides `reads` and `changes` for `HttpPort`.

    Args:
        name: the title while no member of a cluster responds.
        observer: describes the cluster.
        review: reaches the requests to join.
        work: returns the source of durable work, if this process has one.
        is_apart: whether this process is `cache dashboard`, and not a part of the application.
    """

    def __init__(
        self,
        name: str,
        observer: Observer,
        review: Review,
        work: Callable[[], WorkSource | None],
        *,
        is_apart: bool = False,
    ) -> None:
        self._is_apart = is_apart
        self._name = name
        self._observer = observer
        self._review = review
        self._work = work
        self._changes: deque[_Change] = deque(maxlen=CHANGES_MAX)
        self.reads: dict[str, Endpoint] = {
            **observer.endpoints(),
            **{name: partial(self._read_work, name) for name in (*LISTS, "run", "runs")},
            "events": self._events,
            "work": self._summary,
            "server": self._server,
        }
        self.changes: dict[str, Endpoint] = {
            name: partial(self._change, name)
            for name in ("retry", "cancel", "send", "approve", "reject")
        }

    async def _server(self, _: object) -> dict[str, bool]:
        """Respond without asking anybody, so that a page can tell which side is silent."""
        return {"is_apart": self._is_apart}

    async def _events(self, _: object) -> list[EventText]:
        events: list[EventText] = [*await self._observer.events(), *self._changes]
        return sorted(events, key=lambda event: -event["at"])

    async def _summary(self, _: object) -> dict[str, object]:
        head: dict[str, object] = {
            "cluster": self._name,
            "seen_by": None,
            "version": None,
            "names": {},
            "joins": [],
            "joins_error": None,
        }
        with suppress(CacheError, TimeoutError):  # Durable work needs no cluster.
            async with time_limit(JOINS_TIMEOUT):
                view = await self._observer.view()
            head.update(cluster=view["cluster"], seen_by=view["seen_by"], version=view["version"])
            head["names"] = _names(view["members"])
            if view["admit"] == "ask":
                head.update(await self._joins())
        try:
            return {**head, "is_known": True, **await self._source().read("work", {})}
        except ConfigError as error:
            problem: Problem = {
                "level": "note",
                "title": "No durable work",
                "detail": str(error),
                "todo": "",
            }
            return head | {
                "is_known": False,
                "now": time.time(),
                "declared": 0,
                "problems": [problem],
            }

    async def _joins(self) -> dict[str, object]:
        try:
            async with time_limit(JOINS_TIMEOUT):
                joins = validated(await self._review("pending", ""), list[JoinRequest])
        except (CacheError, TimeoutError) as error:
            return {"joins_error": str(error) or "no response in time"}
        return {"joins": list(map(asdict, joins))}

    async def _read_work(self, name: str, query: Mapping[str, Any]) -> object:
        try:
            return await self._source().read(name, query)
        except ConfigError:
            return [] if name in LISTS else None

    def _source(self) -> WorkSource:
        if (source := self._work()) is None:
            raise ConfigError(
                "No App runs here that stores its work in this member. To see other work, run"
                " `cache dashboard --app NAME`, with `--work MODULE:NAME` for PostgreSQL or several hosts."
            )
        return source

    async def _change(self, action: str, body: Mapping[str, Any]) -> str:
        if action in ("approve", "reject"):
            if not isinstance(name := body.get("name"), str):
                raise ConfigError(f"{action} needs a name, as text")
            if not await self._review("approve" if action == "approve" else "reject", name):
                raise ConfigError(f"{name} has no pending request")
            said = f"{name} may join." if action == "approve" else f"{name} was turned away."
        else:
            said = await self._source().change(action, body)
        now, because = time.time(), f"Somebody at {body['by']} chose {action} on this dashboard."
        title = said.removesuffix(".")
        self._changes.append(
            _Change(
                id=f"c{now}",
                at=now,
                kind="changed",
                level="note",
                title=title,
                because=because,
                then=[],
            )
        )
        return said


def _names(members: list[ViewedMember]) -> dict[str, str]:
    """Return the names of members by what the name of a worker begins with: an address, or a host."""
    hosts = Counter(one["host"] for one in members)
    by_host = {host: one["name"] for one in members if (host := one["host"]) and hosts[host] == 1}
    return by_host | {one["address"]: one["name"] for one in members}
