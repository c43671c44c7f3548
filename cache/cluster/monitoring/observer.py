"""Describes a whole cluster by questioning its members, from inside a member or from a client.

It queries only when somebody reads, and all readers share the reports of one second. Each report is
validated as it arrives, so the views can trust its type.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final, TypeVar

from cache.cluster.ids import Address
from cache.cluster.monitoring import views
from cache.cluster.monitoring.chronicle import Chronicle
from cache.cluster.monitoring.report_types import (
    STEP,
    EventReport,
    KeyReport,
    MetricsReport,
    SampleReport,
    TableReport,
    TrendStep,
    ViewedMember,
    ViewReport,
    validated,
)
from cache.cluster.monitoring.shared_read import SharedRead
from cache.cluster.monitoring.view_types import (
    ExplainedKey,
    GroupRow,
    MapRow,
    NotableKeys,
    Overview,
    PartitionHolders,
    TrafficSeries,
)
from cache.cluster.monitoring.views import Picture
from cache.errors import CacheError, ConfigError, RemoteProtocolError, UnavailableError
from cache.values.codec import encode_key

R = TypeVar("R")

Query = Callable[[Address, str], Awaitable[object]]
"""Returns a report of the member at an address, as `Node.inspect` does, or raises `CacheError`."""

REQUEST_TIMEOUT: Final = 0.7
"""Seconds to wait for a member. The page waits three seconds, so four requests in a row may time out."""

FRESH: Final = 0.9
"""Seconds for which reports are reused."""


class Observer:
    """Describes a cluster to an operator, in JSON values. `view_types.py` has the fields.

    A member begins to measure at the first query, unless it has an HTTP port. Rates are None until then.
    Every method raises `UnavailableError` if no member responds.

    Args:
        query: requests a report from one member.
        seeds: returns the addresses of some members. The first one that responds lists the others.
    """

    def __init__(self, query: Query, seeds: Callable[[], Sequence[Address]]) -> None:
        self._query = query
        self._seeds = seeds
        self.seed = Address("")
        """The member that described the cluster last."""
        self._known: list[Address] = []
        """The members of the latest picture."""
        self._chronicle = Chronicle()
        self._picture = SharedRead(self._query_picture, lambda _: FRESH)
        self._trends = SharedRead(self._query_trends, lambda _: STEP - 1)

    def endpoints(self) -> dict[str, Callable[[Mapping[str, str]], Awaitable[object]]]:
        """Return the methods by name, each as a function of an HTTP query."""
        names = ("overview", "partitions", "events", "maps", "groups", "keys", "traffic")
        return {
            **{name: _without_query(getattr(self, name)) for name in names},
            "explain": lambda query: self.explain(query.get("map", ""), query.get("key", "")),
        }

    async def overview(self) -> Overview:
        """Return the problems, the members, the state of the replicas, and whether a member may restart."""
        return views.overview(await self.picture())

    async def partitions(self) -> PartitionHolders:
        """Return the holders of each partition."""
        picture = await self.picture()
        return views.partitions(picture, await self._report(picture.seed, "table", TableReport))

    async def events(self) -> list[EventReport]:
        """Return the events that the oldest member has seen, newest first, with causes and consequences.

        They include what earlier members have told this observer, and each loss of all entries that it saw.
        """
        return self._chronicle.events(await self.picture())

    async def maps(self) -> list[MapRow]:
        """Return the size, hit rate, rates and percentiles of each map."""
        return views.maps(await self.picture(), await self._trends.get(), STEP)

    async def groups(self) -> list[GroupRow]:
        """Return the leader and the voters of each consensus group."""
        return views.groups(await self.picture())

    async def keys(self) -> NotableKeys:
        """Return the hot and the slow keys."""
        return views.keys(await self.picture())

    async def traffic(self) -> TrafficSeries:
        """Return the percentiles of all calls over the last ten minutes."""
        return views.traffic(await self._trends.get(), STEP)

    async def explain(self, map_name: str, key: str | bytes | int) -> ExplainedKey:
        """Return the owner, backups, version and expiry of a key, never its value.

        Text also finds other keys that are written that way: "42" an integer, "ada" and "b'ada'" bytes.
        If the owner does not respond, a backup is queried. `seen_by` names the member that responded.

        Raises:
            ConfigError: the map's name is empty.
            UnavailableError: no holder of the key responds.
        """
        if not map_name:
            raise ConfigError("explain needs a map and a key: explain?map=users&key=ada")
        found = await self._explain(map_name, key)
        for other in _keys_written_as(key) if isinstance(key, str) and not found["present"] else ():
            if (response := await self._explain(map_name, other))["present"]:
                return response
        return found

    async def _explain(self, map_name: str, key: str | bytes | int) -> ExplainedKey:
        picture, what = await self.picture(), f"explain:{map_name}:{encode_key(key).hex()}"
        found = await self._report(picture.seed, what, KeyReport)
        owner, seed_name = found["owner"], picture.view["seen_by"]
        if owner is None or found["address"] is None or owner == seed_name:
            return {"map": map_name, "key": str(key), "seen_by": seed_name, **found}
        members = picture.view["members"]
        unresponsive = {one["address"] for one in members if one["id"] not in picture.samples}
        by_id = _addresses(members, picture.seed)
        addresses = {one["name"]: by_id[one["id"]] for one in members}
        addresses[owner] = found["address"]  # It may have joined after the picture.
        for name in (owner, *found["copies"]):
            if name in addresses and addresses[name] not in unresponsive:
                with suppress(CacheError):
                    report = await self._report(addresses[name], what, KeyReport)
                    return {"map": map_name, "key": str(key), "seen_by": name, **report}
        raise UnavailableError(
            f"{owner} at {found['address']} owns the key {key!r} of map {map_name!r} (partition"
            f" {found['partition']}), but neither it nor a backup responds"
        )

    async def metrics(self) -> str:
        """Return the readings of all members that respond, as text for Prometheus."""
        from cache.cluster.monitoring.prometheus import exposition  # noqa: PLC0415  (a slow import)

        addresses = _addresses((await self.view())["members"], self.seed)
        reports, _ = await self._query_all(addresses, "metrics", MetricsReport)
        return exposition(reports.values())

    async def picture(self) -> Picture:
        """Return the reports of the members, from the last second."""
        return await self._picture.get()

    async def view(self) -> ViewReport:
        """Return the members and the counts of replicas, as the first member that responds sees them."""
        problem = "none is running"
        seeds, known = list(self._seeds()), self._known
        if self.seed in seeds or self.seed in known:
            seeds.insert(0, self.seed)
        for seed in dict.fromkeys((*seeds, *known)):
            try:
                view = await self._report(seed, "view", ViewReport)
            except ConfigError:
                raise  # The caller's own address or secret is invalid, so no request was sent.
            except CacheError as error:
                problem = str(error)
            else:
                self.seed = seed
                return view
        raise UnavailableError(f"no member responds: {problem}")

    async def _query_picture(self) -> Picture:
        view = await self.view()
        seed = self.seed  # Another reader may change it during the requests below.
        addresses = _addresses(view["members"], seed)
        samples, unreadable = await self._query_all(addresses, "sample", SampleReport)
        holders = [one["id"] for one in view["members"] if one["holds_data"]]
        witness = [one for one in (*holders, *samples) if one in samples][:1]
        histories, bad_history = await self._query_all(
            {one: addresses[one] for one in witness}, "history", list[EventReport]
        )
        if witness and not histories and not bad_history:
            # It counts as unresponsive, because its history may show a loss.
            del samples[witness[0]]
        self._known = [one["address"] for one in view["members"]]
        picture = Picture(
            view=view,
            seed=seed,
            addresses={member: addresses[member] for member in samples},
            samples=samples,
            unreadable=unreadable | bad_history,
            events=list(chain(*histories.values())),
            witness=next(iter(histories), None),
        )
        return self._chronicle.follow(picture)

    async def _query_trends(self) -> list[TrendStep]:
        steps, _ = await self._query_all(
            (await self.picture()).addresses, "trends", list[TrendStep]
        )
        return list(chain(*steps.values()))

    async def _query_all(
        self, addresses: Mapping[str, Address], what: str, kind: type[R]
    ) -> tuple[dict[str, R], dict[str, str]]:
        """Return the valid reports, and the errors of the invalid ones, by id. Omit unresponsive members."""
        reports: dict[str, R] = {}
        errors: dict[str, str] = {}

        async def query(member: str) -> None:
            with suppress(CacheError):
                try:
                    reports[member] = await self._report(addresses[member], what, kind)
                except RemoteProtocolError as error:
                    errors[member] = str(error)

        await asyncio.gather(*map(query, addresses))
        return {member: reports[member] for member in addresses if member in reports}, errors

    async def _report(self, address: Address, what: str, kind: type[R]) -> R:
        return validated(await self._query(address, what), kind)


def _addresses(members: list[ViewedMember], seed: Address) -> dict[str, Address]:
    """Return where to query each member, by id. The member that listed them was reached at `seed`."""
    return {one["id"]: seed if one["is_self"] else one["address"] for one in members}


def _keys_written_as(text: str) -> Iterator[int | bytes]:
    if re.fullmatch(r"0|-?[1-9][0-9]{0,99}", text):
        yield int(text)
    yield text.encode()
    # The lists of hot and slow keys show bytes as Python writes them.
    if literal := re.fullmatch(r"""b(['"])((?:[ -\[\]-~]|\\[\\'tnr]|\\x[0-9a-f]{2})*)\1""", text):
        yield literal[2].encode().decode("unicode_escape").encode("latin-1")


def _without_query(read: Callable[[], Awaitable[object]]) -> Callable[[object], Awaitable[object]]:
    return lambda _: read()
