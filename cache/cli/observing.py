"""`cache members`, `maps`, `keys`, `top`, `events` and `explain`: the dashboard's data in a shell."""

from __future__ import annotations

import asyncio
import shutil
import sys
import textwrap
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final, TypeVar

import click

from cache.cli.data import list_keys
from cache.cli.options import Target, json_option, map_option, target_options
from cache.cli.outcome import NOT_FOUND, fail, say, say_json, warn
from cache.cli.requests import observe
from cache.cli.tables import count, duration, local_time, printable, share, size, table
from cache.errors import UnavailableError

if TYPE_CHECKING:
    from cache.cluster.monitoring.observer import Observer
    from cache.cluster.monitoring.status import Json

R = TypeVar("R")

MEASURE_TIME: Final = 2.0
"""Seconds that a command waits for rates if a member has only begun to measure."""

WIDTH: Final = 100
KEY_LENGTH_MAX: Final = 48


@click.command()
@json_option
@target_options
def members(*, as_json: bool, target: Target) -> None:
    """Show the members, the cluster's problems, and whether a member may restart."""
    overview = _observe(target, lambda observer: observer.overview())
    _print(overview if as_json else _members(overview), as_json=as_json)


@click.command()
@json_option
@target_options
def maps(*, as_json: bool, target: Target) -> None:
    """Show the size, hit rate, traffic and latency of each map, over all members."""

    async def read(observer: Observer) -> tuple[list[Json], Json]:
        await _measure(observer)
        await _warn_of_missing_reports(observer)
        return await observer.maps(), await observer.overview()

    found, overview = _observe(target, read)
    _print(found if as_json else _maps(found, overview), as_json=as_json)


@click.command()
@click.argument("pattern", required=False)
@map_option
@json_option
@target_options
def keys(pattern: str | None, map_name: str | None, *, as_json: bool, target: Target) -> None:
    """List the keys that match PATTERN, such as 'user:*'; exit with 1 if none does.

    Without PATTERN, show the hot and the slow keys of the last seconds, of all maps.
    """
    if pattern is not None:
        list_keys(pattern, map_name, as_json=as_json, target=target)
        return
    if map_name is not None:
        raise click.UsageError("--map needs a PATTERN; '*' lists all keys of the map")

    async def read(observer: Observer) -> Json:
        await _measure(observer)
        await _warn_of_missing_reports(observer)
        return await observer.keys()

    found, is_one_host = _observe(target, lambda observer: _with_kind(observer, read))
    _print(found if as_json else _keys(found, is_timed=not is_one_host), as_json=as_json)


@click.command()
@click.option("--once", is_flag=True, help="Print once and exit, as it does into a pipe.")
@target_options
def top(*, once: bool, target: Target) -> None:
    """Show the busiest members, maps and keys, and refresh them until Ctrl-C."""

    async def read(observer: Observer) -> list[str]:
        await _measure(observer)
        return list(_top(await observer.overview(), await observer.maps(), await observer.keys()))

    async def follow(observer: Observer) -> None:
        while True:
            try:
                lines = await read(observer)
            except UnavailableError as error:  # The application may be restarting.
                lines = _wrapped(f"{target.name}: {error}. Trying again.")
            click.clear()
            _print(lines[: shutil.get_terminal_size().lines - 1])
            await asyncio.sleep(MEASURE_TIME)

    if once or not sys.stdout.isatty():
        _print(_observe(target, read))
    else:
        _observe(target, follow)


@click.command()
@json_option
@target_options
def events(*, as_json: bool, target: Target) -> None:
    """Show joins, deaths, losses and splits, oldest first, each with its cause and consequences."""
    found = _observe(target, lambda observer: observer.events())[::-1]
    _print(found if as_json else _events(found), as_json=as_json)


@click.command()
@click.argument("key")
@click.option("--map", "map_name", help="Name of the map.  [default: each map that has KEY]")
@json_option
@target_options
def explain(key: str, map_name: str | None, *, as_json: bool, target: Target) -> None:
    """Show the owner, replicas, version and expiry of KEY, never its value; exit with 1 if it is absent."""

    async def read(observer: Observer) -> list[Json]:
        await _warn_of_missing_reports(observer)
        names = [map_name] if map_name else [one["name"] for one in await observer.maps()]
        found = [await observer.explain(name, key) for name in names]
        return [one for one in found if one["present"] or map_name]

    found, is_one_host = _observe(target, lambda observer: _with_kind(observer, read))
    _print(found if as_json else _explained(found, is_one_host=is_one_host), as_json=as_json)
    if not any(one["present"] for one in found):
        place = f"map {map_name!r}" if map_name else "any map"
        fail(f"no key {key!r} in {place}", NOT_FOUND)


def _observe(target: Target, read: Callable[[Observer], Awaitable[R]]) -> R:
    return observe(target, lambda members: read(members.observer))


async def _with_kind(
    observer: Observer, read: Callable[[Observer], Awaitable[R]]
) -> tuple[R, bool]:
    """Return the result of `read`, and whether it is about a host without `peers`."""
    return await read(observer), (await observer.picture()).cluster["is_one_host"]


async def _measure(observer: Observer) -> None:
    """Wait until the members have measured long enough to have rates."""
    if any(
        one["recent"]["seconds"] < MEASURE_TIME for one in (await observer.picture()).hosts.values()
    ):
        await asyncio.sleep(MEASURE_TIME)


async def _warn_of_missing_reports(observer: Observer) -> None:
    picture = await observer.picture()
    for one in picture.seed["members"]:
        if one["id"] not in picture.hosts:
            is_unreadable = one["id"] in picture.unreadable
            why = "sends an invalid report" if is_unreadable else "does not respond"
            warn(f"{one['name']} at {one['address']} {why}, so its part is missing")


def _print(found: Iterable[object], *, as_json: bool = False) -> None:
    if as_json:
        say_json(found)
    else:
        say(*map(str, found))


def _wrapped(text: str, indent: str = "") -> list[str]:
    return textwrap.wrap(printable(text), WIDTH, initial_indent=indent, subsequent_indent=indent)


def _short(key: str) -> str:
    """Cut the middle out of a long key, because keys tend to differ at their ends."""
    key, half = printable(key), KEY_LENGTH_MAX // 2
    return key if len(key) <= KEY_LENGTH_MAX else f"{key[: half - 1]}…{key[-half:]}"


def _state(overview: Json) -> Iterator[str]:
    live = sum(one["state"] != "dead" for one in overview["members"])
    yield (
        f"{overview['cluster']}: {live} member{'s' * (live != 1)}, as seen by {overview['seen_by']}"
        f" at {local_time(overview['now'])}"
    )
    for one in overview["problems"]:
        title = "" if one["level"] == "note" else f"{one['level'].upper()}: {one['title']} "
        yield from _wrapped(f"{title}{one['detail']} {one['todo']}")
    yield ""


def _members(overview: Json) -> Iterator[str]:
    yield from _state(overview)
    yield from _host(overview, store) if (store := overview["store"]) else _member_table(overview)
    restart = overview["restart"]
    verdict = f"Yes, {restart['next']} is next" if restart["safe"] else "No"
    yield from _wrapped(f"May a member restart? {'Yes' if store else verdict}. {restart['why']}")
    if restart["command"]:
        yield f"  {restart['command']}"


def _host(overview: Json, store: Json) -> Iterator[str]:
    (host,) = overview["members"]
    row = (
        *(host["name"], count(store["processes"]), count(store["entries"])),
        *(size(host["memory"]), size(host["memory_limit"]), count(store["evicted"])),
        *(count(store["expired"]), count(store["queued"]), duration(host["uptime"])),
    )
    losses = ("evicted", "expired")
    headings = ("host", "processes", "entries", "memory", "limit", *losses, "queued", "up")
    yield from table(headings, [row], right=range(1, 9))
    yield (
        f"The store is in {store['folder']}"
        if store["folder"]
        else "The first call begins the store."
    )
    yield ""


def _member_table(overview: Json) -> Iterator[str]:
    rows = [
        (
            one["name"] + "*" * bool(one["coordinator"]),
            *(one["address"], one["state"], count(one["owned"]), count(one["copies"])),
            *(size(one["memory"]), duration(one["uptime"]), duration(one["stall"] or None)),
            str(one["pid"] or "-"),
            "/".join(filter(None, (one["zone"], one["host"]))),
        )
        for one in overview["members"]
    ]
    headings = (
        "name",
        "address",
        "state",
        "owned",
        "copies",
        "memory",
        "up",
        "lag",
        "pid",
        "zone/host",
    )
    yield from table(headings, rows, right=range(3, 9))
    yield from ("* coordinator", "")


def _maps(found: list[Json], overview: Json) -> list[str]:
    rows = [
        (
            *(_short(one["name"]), count(one["entries"]), size(one["memory"])),
            *(size(one["memory_limit"]), _hits(one)),
            *(count(one["reads"]), count(one["writes"]), count(one["evicted"])),
            *(duration(one["p50"]), duration(one["p99"])),
        )
        for one in found
    ]
    rates = ("reads/s", "writes/s", "evicted/s")
    headings = ("map", "entries", "memory", "limit", "hits", *rates, "p50", "p99")
    lines = table(headings, rows, right=range(1, 10)) or ["No map is in use."]
    if overview["hits_since_start"] is not None:
        lines.append(f"Hits of the whole cache: {_hits(overview)}")
    if any(_hits(one).endswith("*") for one in found):
        lines.append("* since the start, because nothing is read now")
    return lines


def _hits(of: Json) -> str:
    is_idle = of["hits"] is None and of["hits_since_start"] is not None
    return f"{share(of['hits_since_start'])}*" if is_idle else share(of["hits"])


def _keys(found: Json, *, is_timed: bool = True) -> Iterator[str]:
    hot = [
        (_short(one["key"]), one["map"], count(one["reads"]), share(one["share"]))
        for one in found["hot"]
    ]
    yield from table(("hot key", "map", "reads/s", "of its map"), hot, right=(2, 3)) or [
        "No hot key."
    ]
    if not is_timed:
        return
    yield ""
    slow = [
        (_short(one["key"]), one["map"], duration(one["longest"]), one["call"])
        for one in found["slow"]
    ]
    yield from table(("slow key", "map", "longest", "call"), slow, right=(2,)) or ["No slow key."]


def _top(overview: Json, all_maps: list[Json], all_keys: Json) -> Iterator[str]:
    yield from _state(overview)
    busiest = sorted(all_maps, key=lambda one: -(one["reads"] or 0) - (one["writes"] or 0))
    if store := overview["store"]:
        yield from (*_host(overview, store), *_maps(busiest, overview), "")
        yield from _keys(all_keys, is_timed=False)
        return
    rows = [
        (
            *(one["name"], one["state"], count(one["calls"])),
            *(duration(one["p50"]), duration(one["p99"]), duration(one["stall"] or None)),
            *(size(one["memory"]), size(one["memory_limit"])),
        )
        for one in sorted(overview["members"], key=lambda one: -(one["calls"] or 0))
    ]
    headings = ("member", "state", "calls/s", "p50", "p99", "lag", "memory", "limit")
    yield from (*table(headings, rows, right=range(2, 8)), "")
    yield from (*_maps(busiest[:5], overview), "", *_keys(all_keys))


def _events(found: list[Json]) -> Iterator[str]:
    for event in found:
        at = local_time(event["at"])
        indent = " " * (len(at) + 2)
        is_calm = event["level"] == "note" or (event["level"] == "wait" and event["ended_at"])
        level = "" if is_calm else f"{event['level'].upper()}: "
        yield f"{at}  {level}{event['title']}"
        yield from _wrapped(" ".join([event["because"], *(f"{t}." for t in event["then"])]), indent)


def _explained(found: list[Json], *, is_one_host: bool) -> Iterator[str]:
    for number, one in enumerate(found):
        facts = {"key": one["key"], "map": one["map"]}
        if is_one_host:
            facts["owner"] = f"{one['owner']}; one host has no partitions or copies"
        else:
            facts |= {
                "partition": f"{one['partition']}, epoch {one['epoch']}",
                "owner": f"{one['owner']} at {one['address']}" if one["owner"] else "nobody",
                "copies": ", ".join(one["copies"]) or "no other member has one",
            }
        if one["owner"] not in (None, one["seen_by"]):
            facts["seen by"] = f"{one['seen_by']}, because the owner does not respond"
        if one["present"]:
            facts |= {
                "size": size(one["bytes"]),
                "version": one["version"] or "-",
                "last change": f"{duration(one['age'])} ago",
                "time left": "no expiry" if one["ttl"] is None else duration(one["ttl"]),
            } | ({"tags": printable(", ".join(one["tags"]))} if one["tags"] else {})
        yield from [""] * bool(number)
        yield from (f"{name:<11}  {fact}" for name, fact in facts.items())
