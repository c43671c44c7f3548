"""The endpoints of both pages: the cluster, the requests to join, and durable work if there is a source."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any, Final, Literal

from cache.cluster.membership.join_requests import JoinRequest
from cache.cluster.monitoring.observer import Observer
from cache.cluster.monitoring.status import Json, ListedMember, validated
from cache.cluster.monitoring.words import problem
from cache.errors import CacheError, ConfigError
from cache.ports.http.server import Endpoint
from cache.ports.http.work.source import WorkSource
from cache.runtime.asyncio_cleanup import time_limit
from cache.values.codec import decode_key
from cache.values.keys import Key

# Any: JSON values, in this whole module.

Review = Callable[[Literal["pending", "approve", "reject"], str], Awaitable[object]]
"""Lists or decides requests to join, like `RemoteMember.review_joins`."""

Delete = Callable[[str, Key], Awaitable[bool]]
"""Deletes a key of a map, and returns whether it was there."""

VIEWS: Final = ("overview", "partitions", "maps", "functions", "groups", "keys", "traffic")
LISTS: Final = ("failed", "waiting", "tasks", "schedules", "singletons")
CHANGES_MAX: Final = 20
"""Number of changes that appear among the events."""

JOINS_TIMEOUT: Final = 1.0


class Dashboard:
    """Provides `reads` and `changes` for `HttpPort`.

    Args:
        name: the title while no member of a cluster responds.
        observer: describes the cluster.
        review: reaches the requests to join.
        work: returns the source of durable work, if this process has one.
        delete: reaches the entries.
        shows_values: whether a search of keys returns their values.
        is_apart: whether this process is `cache dashboard`, and not a part of the application.
    """

    def __init__(
        self,
        name: str,
        observer: Observer,
        review: Review,
        work: Callable[[], WorkSource | None],
        delete: Delete,
        *,
        shows_values: bool = False,
        is_apart: bool = False,
    ) -> None:
        self._is_apart = is_apart
        self._name = name
        self._observer = observer
        self._review = review
        self._work = work
        self._delete = delete
        self._shows_values = shows_values
        self._changes: deque[Json] = deque(maxlen=CHANGES_MAX)
        self.reads: dict[str, Endpoint] = {
            **{name: partial(self._view, name) for name in VIEWS},
            **{name: partial(self._read_work, name) for name in (*LISTS, "run", "runs")},
            "explain": lambda query: observer.explain(query.get("map", ""), query.get("key", "")),
            "entries": self._entries,
            "events": self._events,
            "work": self._summary,
            "server": self._server,
        }
        self.changes: dict[str, Endpoint] = {
            name: partial(self._change, name)
            for name in ("retry", "cancel", "send", "approve", "reject", "delete")
        }

    async def _server(self, _: object) -> dict[str, bool]:
        """Respond without asking anybody, so that a page can tell which side is silent."""
        return {"is_apart": self._is_apart}

    async def _view(self, name: str, _: object) -> object:
        return await getattr(self._observer, name)()

    async def _entries(self, query: Mapping[str, str]) -> Json:
        text, name = query.get("find", ""), query.get("map") or None
        return await self._observer.entries(text, name, with_values=self._shows_values)

    async def _events(self, _: object) -> list[Json]:
        events = [*await self._observer.events(), *self._changes]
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
                status = await self._observer.first_status()
            head.update(cluster=status["application"], seen_by=status["readings"]["name"])
            head.update(version=status["version"], names=_names(status["members"]))
            if status["cluster"]["admit"] == "ask":
                head.update(await self._joins())
        try:
            return {**head, "is_known": True, **await self._source().read("work", {})}
        except ConfigError as error:
            problems = [problem("note", "No durable work", str(error), "")]
            return head | {
                "is_known": False,
                "now": time.time(),
                "declared": 0,
                "problems": problems,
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
        elif action == "delete":
            said = await self._delete_entry(body.get("map"), body.get("id"))
        else:
            said = await self._source().change(action, body)
        now, because = time.time(), f"Somebody at {body['by']} chose {action} on this dashboard."
        words = {"title": said.removesuffix("."), "because": because, "then": []}
        self._changes.append(
            {"id": f"c{now}", "at": now, "kind": "changed", "level": "note", **words}
        )
        return said

    async def _delete_entry(self, name: object, encoded: object) -> str:
        """Return a sentence that names no key, because it is logged."""
        hosts = (await self._observer.picture()).hosts.values()
        if not isinstance(name, str) or all(name not in one["readings"]["maps"] for one in hosts):
            raise ConfigError(
                f"there is no map {name!r}; send the `map` and the `id` from /api/entries"
            )
        if any(name in one["store"]["backed"] for one in hosts):
            raise ConfigError(
                f"map {name!r} writes to a database, which would lose the row; delete the key in the"
                " application's code"
            )
        try:
            key = decode_key(bytes.fromhex(str(encoded)))
        except ValueError:
            raise ConfigError("the `id` is no encoded key; take it from /api/entries") from None
        was_present = await self._delete(name, key)
        return f"An entry of {name} {'was deleted' if was_present else 'had already gone'}."


def _names(members: list[ListedMember]) -> dict[str, str]:
    """Return the names of members by what the name of a worker begins with: an address, or a host."""
    hosts = Counter(one["host"] for one in members)
    by_host = {host: one["name"] for one in members if (host := one["host"]) and hosts[host] == 1}
    return by_host | {one["address"]: one["name"] for one in members}
