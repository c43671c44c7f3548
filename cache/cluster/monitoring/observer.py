"""Describes a whole cluster from the status of each host, from inside a member or from a client.

It queries only when somebody reads, and all readers share the statuses of one second. Each is validated as it
arrives, so what is built from them can trust their type.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, TypedDict, TypeVar

import msgspec

from cache.cluster.ids import Address
from cache.cluster.monitoring import traffic
from cache.cluster.monitoring.entries import (
    FOUND_MAX,
    FoundKeys,
    KeySearch,
    KeyStatus,
    key_text,
    keys_written_as,
    rank_of,
)
from cache.cluster.monitoring.events import EventMemory, worded, worker_deaths
from cache.cluster.monitoring.groups import groups
from cache.cluster.monitoring.overview import overview, table_text
from cache.cluster.monitoring.shared_read import SharedRead
from cache.cluster.monitoring.status import HostStatus, Json, Picture, validated
from cache.errors import CacheError, ConfigError, RemoteProtocolError, UnavailableError
from cache.values.codec import encode_key

R = TypeVar("R")

Query = Callable[[Address, str], Awaitable[object]]
"""Returns a report of the member at an address, as `Node.inspect` does, or raises `CacheError`."""

REQUEST_TIMEOUT: Final = 0.7
"""Seconds to wait for a member. The page waits three seconds, so four requests in a row may time out."""

FRESH: Final = 0.9
"""Seconds for which statuses are reused."""

SEARCH_SECONDS: Final = 1.5


class _Table(TypedDict):
    rows: list[tuple[int, list[str], list[str]]]
    """The epoch, the holders and the joining members of each partition."""


class Observer:
    """Describes a cluster to an operator, in JSON values.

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
        self._memory = EventMemory()
        self._picture = SharedRead(self._query_picture, lambda _: FRESH)

    async def overview(self) -> Json:
        """Return the problems, the members, the state of the replicas, and whether a member may restart."""
        return overview(await self.picture())

    async def partitions(self) -> Json:
        """Return the live holders of each partition, owner first, as places in `members`."""
        picture = await self.picture()
        table = await self._report(picture.addresses[picture.seed["id"]], "table", _Table)
        places = {one["id"]: place for place, one in enumerate(picture.seed["members"])}
        return {
            "table": table_text(picture),
            "members": [one["name"] for one in picture.seed["members"]],
            "holders": [[places[one] for one in row[1] if one in places] for row in table["rows"]],
            "lost": picture.lost(),
        }

    async def events(self) -> list[Json]:
        """Return the events that the oldest member has seen, and the deaths of workers, newest first.

        They include what earlier members have told this observer, and each loss of all entries that it saw.
        """
        picture = await self.picture()
        found = (*map(worded, picture.events), *worker_deaths(picture))
        return sorted(found, key=lambda one: -one["at"])

    async def maps(self) -> list[Json]:
        """Return the size, hit rate, rates and percentiles of each map."""
        return traffic.maps(await self.picture())

    async def functions(self) -> list[Json]:
        """Return the hits, misses and load times of each cached function."""
        return traffic.functions(await self.picture())

    async def groups(self) -> list[Json]:
        """Return the leader and the voters of each consensus group."""
        return groups(await self.picture())

    async def keys(self) -> Json:
        """Return the hot and the slow keys."""
        return traffic.keys(await self.picture())

    async def traffic(self) -> Json:
        """Return the percentiles of all calls over the last ten minutes."""
        return traffic.latencies(await self.picture())

    async def explain(self, map_name: str, key: str | bytes | int) -> Json:
        """Return the owner, backups, version, tags and expiry of a key, never its value.

        Text also finds other keys that are written that way: "42" an integer, "ada" and "b'ada'" bytes.
        If the owner does not respond, a backup is queried. `seen_by` names the member that responded.

        Raises:
            ConfigError: the map's name is empty.
            UnavailableError: no holder of the key responds.
        """
        if not map_name:
            raise ConfigError("explain needs a map and a key: explain?map=users&key=ada")
        found = []
        for one in keys_written_as(key) if isinstance(key, str) else [key]:
            found.append({"map": map_name, "key": str(one), **await self._explain(map_name, one)})
            if found[-1]["present"]:
                return found[-1]
        return found[0]

    async def _explain(self, map_name: str, key: str | bytes | int) -> Json:
        picture, what = await self.picture(), f"explain:{map_name}:{encode_key(key).hex()}"
        seed_name = picture.seed["readings"]["name"]
        found = await self._report(picture.addresses[picture.seed["id"]], what, KeyStatus)
        if (owner := found["owner"]) is None or found["address"] is None or owner == seed_name:
            return {"seen_by": seed_name, **found}
        addresses = {owner: found["address"]}  # It may have joined after the picture.
        for one in picture.seed["members"]:
            addresses[one["name"]] = picture.addresses.get(one["id"], Address(""))
        for name in filter(addresses.get, (owner, *found["copies"])):
            with suppress(CacheError):
                return {"seen_by": name, **await self._report(addresses[name], what, KeyStatus)}
        raise UnavailableError(
            f"{owner} at {found['address']} owns the key {key!r} of map {map_name!r} (partition"
            f" {found['partition']}), but neither it nor a backup responds"
        )

    async def entries(
        self, text: str, map_name: str | None = None, *, with_values: bool = False
    ) -> Json:
        """Return up to 20 `entries` whose key has a text, in any case, from one map or all.

        Whole keys come first, and then beginnings. `is_complete` is False if there are more, if a host did
        not respond, or if 1.5 s were too few to look at all keys. `id` is the encoded key, in hexadecimal.
        """
        picture, loop = await self.picture(), asyncio.get_running_loop()
        deadline, found = loop.time() + SEARCH_SECONDS, dict[tuple[int, bytes, str], Json]()

        async def search(address: Address) -> bool:
            request = KeySearch(text, map_name, with_values)
            with suppress(CacheError):
                while loop.time() < deadline:
                    what = f"entries:{msgspec.json.encode(request).decode()}"
                    page = await self._report(address, what, FoundKeys)
                    for name, key, facts in page["found"]:
                        row = {"map": name, "key": key_text(key), "id": key.hex(), **facts}
                        found[rank_of(text, name, key)] = row
                    if page["cursor"] is None or sum(rank < 2 for rank, _, _ in found) > FOUND_MAX:
                        return page["cursor"] is None
                    request = msgspec.structs.replace(request, cursor=page["cursor"])
                    await asyncio.sleep(0)  # A report of this process never yields.
            return False

        ends = await asyncio.gather(*map(search, picture.addresses.values()))
        is_complete = sum(ends) == len(picture.seed["members"]) and len(found) <= FOUND_MAX
        return {
            "entries": [found[one] for one in sorted(found)[:FOUND_MAX]],
            "is_complete": is_complete,
        }

    async def metrics(self) -> str:
        """Return the readings of all members that respond, as text for Prometheus."""
        from cache.cluster.monitoring.prometheus import exposition  # noqa: PLC0415  (a slow import)

        self._picture.outdate()
        return exposition(host["readings"] for host in (await self.picture()).hosts.values())

    async def picture(self) -> Picture:
        """Return the status of each host, from the last second."""
        return await self._picture.get()

    async def first_status(self) -> HostStatus:
        """Return the status of the first member that responds."""
        problem = "none is running"
        seeds, known = list(self._seeds()), self._known
        if self.seed in seeds or self.seed in known:
            seeds.insert(0, self.seed)
        for seed in dict.fromkeys((*seeds, *known)):
            try:
                status = await self._report(seed, "host", HostStatus)
            except ConfigError:
                raise  # The caller's own address or secret is invalid, so no request was sent.
            except CacheError as error:
                problem = str(error)
            else:
                self.seed = seed
                return status
        raise UnavailableError(f"no member responds: {problem}")

    async def _query_picture(self) -> Picture:
        seed = await self.first_status()
        listed = {one["id"]: one["address"] for one in seed["members"]}
        self._known = list(listed.values())
        addresses = listed | {seed["id"]: self.seed}  # It may be reached through a forwarded port.
        found, errors = {seed["id"]: seed}, dict[str, str]()

        async def query(member: str) -> None:
            with suppress(CacheError):
                try:
                    found[member] = await self._report(addresses[member], "host", HostStatus)
                except RemoteProtocolError as error:
                    errors[member] = str(error)

        await asyncio.gather(*(query(member) for member in addresses if member not in found))
        hosts = {member: found[member] for member in addresses if member in found}
        holders = (one["id"] for one in seed["members"] if one["holds_data"])
        witness = next(hosts[member] for member in (*holders, *hosts) if member in hosts)
        maps = (one for host in hosts.values() for one in host["readings"]["maps"].values())
        return Picture(
            seed=seed,
            hosts=hosts,
            addresses={member: addresses[member] for member in hosts},
            unreadable=errors,
            events=self._memory.follow(witness, sum(one["entries"] for one in maps)),
        )

    async def _report(self, address: Address, what: str, kind: type[R]) -> R:
        return validated(await self._query(address, what), kind)
