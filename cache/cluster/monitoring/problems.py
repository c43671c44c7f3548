"""Finds what an operator should know in a `Picture`. Without a problem, the page shows a tick. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from cache.cluster.monitoring.events import worded, worker_deaths
from cache.cluster.monitoring.groups import group_outages, halted
from cache.cluster.monitoring.status import RECENT, Json, Picture
from cache.cluster.monitoring.words import listed, many, problem, span

LEVELS: Final = ("act", "look", "wait", "note")


def problems(picture: Picture, rows: list[Json]) -> list[Json]:
    """Return all problems, the worst first. `rows` are those of the members."""
    found = list(outages(picture))
    of_members = _of_members(picture, rows, has_outage=bool(found))
    found += (*_losses(picture), *_warnings(picture), *_of_workers(picture, rows), *of_members)
    return sorted(found, key=lambda one: LEVELS.index(one["level"]))


def outages(picture: Picture) -> Iterator[Json]:
    """Yield each lasting reason for which calls or readiness fail. Any of them forbids a restart."""
    cluster, count, start = picture.cluster, picture.holder_count(), "Start the missing ones."
    (needed, setting), holders = (
        cluster["replica_quorum"],
        many(count, "member holds", "members hold"),
    )
    if not count:
        detail = "Only members with data=False run, so every call of a map fails."
        yield problem("act", "No member holds data.", detail, "Start a member with data.")
    if refusal := cluster["refusal"]:
        detail = f"{picture.seed['readings']['name']} rejects every call: {refusal}."
        yield problem("act", "Too few members to serve.", detail, start)
    elif count and cluster["unheld"]:
        detail = (
            "Their calls fail while they wait for a holder, for up to 30 s. Then they begin empty."
        )
        yield problem(
            "act", _unheld(picture), detail, "Start the missing members, or restore the network."
        )
    elif 0 < count < needed:
        yield problem(
            "act", "Too few members to serve.", f"{holders} data, and {setting} is {needed}.", start
        )
    elif 0 < count < (wanted := cluster["min_members"]):
        detail = (
            f"{holders} data, and min_members is {wanted}. Calls work, but `cache ready` fails."
        )
        yield problem("act", "Too few members to be ready.", detail, start)
    for name in cluster["closed_ports"]:
        title, detail = (
            f"Another program has the address of {name}.",
            "Its clients reach that program.",
        )
        yield problem("act", title, detail, "End it. The port then opens by itself.")
    if (move := cluster["redis_move"]) and move[0]:
        yield problem("act", "The Redis databases do not fit.", "Their calls fail.", f"{move[1]}.")
    elif move:
        detail = "Each now lies whole on its hosts. Its calls wait or fail until it has moved."
        yield problem("wait", "The Redis databases are being moved.", detail, "Nothing to do.")
    hosts = picture.hosts.values()
    if names := listed([one["readings"]["name"] for one in hosts if one["store"]["is_full"]]):
        detail = "Eviction frees too little, so writes that need more memory fail."
        todo = "Delete entries, add members, or raise limits.memory_bytes_max."
        yield problem("act", f"The memory of {names} is full.", detail, todo)
    if names := listed(sorted({name for one in hosts for name in one["store"]["full_queues"]})):
        title, todo = f"The write-behind queue of {names} is full.", "Check the database."
        yield problem("act", title, "Writes fail until the store has caught up.", todo)
    yield from group_outages(picture)


def unreadable(picture: Picture) -> str:
    """Return the names of the members whose status is invalid, as words."""
    return listed(
        [one["name"] for one in picture.seed["members"] if one["id"] in picture.unreadable]
    )


def _unheld(picture: Picture) -> str:
    return f"{many(picture.cluster['unheld'], 'partition has', 'partitions have')} no live copy."


def _losses(picture: Picture) -> Iterator[Json]:
    for loss in picture.recent("emptied")[:1]:
        age = max(1.0, picture.seed["now"] - loss["at"])
        detail = f"{worded(loss)['because']} This was noticed {span(age)} ago."
        todo = "Expect more load on your database until the cache has filled."
        yield problem("act", "All entries were lost.", detail, todo)
    if lost := picture.lost():
        detail = f"{worded(picture.recent('lost')[0])['because']} Their keys are gone."
        todo = "Load them again. A higher replica_count or write_quorum makes it rarer."
        yield problem("act", f"{many(len(lost), 'partition')} lost all copies.", detail, todo)


def _warnings(picture: Picture) -> Iterator[Json]:
    hosts = picture.hosts.values()
    if stopped := halted(picture):
        title = f"The log for locks has stopped on {listed(list(stopped))}."
        todo = "Remove the cause that the member has logged, and restart it."
        yield problem("look", title, f"The reason: {next(iter(stopped.values()))}.", todo)
    if names := listed(sorted({name for one in hosts for name in one["store"]["failing"]})):
        detail = "Queued writes have failed. This notice ends when the database has taken them."
        yield problem("look", f"The store of {names} fails.", detail, "Check the database.")
    if count := sum(one["cluster"]["dropped"] for one in hosts):
        title = f"A split healed, and dropped {many(count, 'key')}."
        detail = "The smaller side may have written them, so the next read misses."
        yield problem("look", title, detail, "Find out why the network was split.")
    if names := unreadable(picture):
        detail = f"The figures are incomplete ({next(iter(picture.unreadable.values()))})."
        todo = "Run the same release on all members, and here."
        yield problem("look", f"The report of {names} cannot be read.", detail, todo)


def _of_workers(picture: Picture, rows: list[Json]) -> Iterator[Json]:
    if idle := listed([row["name"] for row in rows if row["workers"] == []]):
        is_one_host = picture.cluster["is_one_host"]
        title = "The application has stopped." if is_one_host else f"No worker runs on {idle}."
        yield problem("look", title, "No process has the cache open.", "Start its workers.")
    since = picture.seed["now"] - RECENT
    if deaths := [one for one in worker_deaths(picture) if one["at"] > since]:
        pids = listed([str(one["pid"]) for one in deaths])
        title = f"{deaths[0]['title']}." if len(deaths) == 1 else f"Workers {pids} died."
        fate = f" {deaths[0]['then'][0]}." if all(one["then"] for one in deaths) else ""
        age = span(max(1.0, picture.seed["now"] - deaths[0]["at"]))
        detail = f"{deaths[0]['because']} This was noticed {age} ago.{fate}"
        yield problem("note", title, detail, "If that was not planned, read its log.")


def _of_members(picture: Picture, rows: list[Json], *, has_outage: bool) -> Iterator[Json]:
    dead, suspect, leaving = (
        listed([row["name"] for row in rows if row["state"] == state])
        for state in ("dead", "suspect", "leaving")
    )
    cluster, replace = picture.cluster, "Start a replacement."
    has_lost = bool(picture.lost() or cluster["unheld"])
    nothing = "Solve the problems above." if has_outage else "Nothing to do."
    if dead and not picture.can_repair():
        detail = "Nobody takes over until more members run." + f" {_unheld(picture)}" * bool(
            cluster["unheld"]
        )
        yield problem("look", f"{dead} died.", detail, replace)
    elif dead and cluster["missing"]:
        title = f"{dead} died{'' if has_lost else ', nothing is lost'}."
        yield problem("wait", title, "Others take over, and make new copies.", nothing)
    elif dead:
        detail = (
            "The others have taken over."
            if has_lost or has_outage
            else "The others carry everything."
        )
        yield problem("look", f"{dead} died.", detail, replace)
    if suspect:
        detail = "Calls wait until the owner of their key answers or is declared dead."
        yield problem(
            "wait",
            f"No answer from {suspect}.",
            detail,
            nothing if has_outage else "Nothing to do yet.",
        )
    staying = sum(one["holds_data"] and not one["leaving"] for one in picture.seed["members"])
    if leaving and staying < max(cluster["member_quorum"], cluster["replica_quorum"][0]):
        yield problem(
            "look", f"Stopping {leaving}.", "Too few members stay, so calls will fail.", replace
        )
    elif leaving:
        detail = "The data is handed over first." + " Reads and writes go on." * (not has_outage)
        yield problem("wait", f"Stopping {leaving}.", detail, nothing)
    elif cluster["missing"] and not dead and picture.can_repair():
        detail = f"{many(cluster['missing'], 'copy is', 'copies are')} still missing."
        yield problem("wait", "Copies are being made.", detail, nothing)
    for row in [row for row in rows if row["slow"]][:3]:
        yield problem(
            "look",
            f"{row['name']} is slow.",
            row["why"],
            "Look for a blocking call there, or a busy host.",
        )
    is_alone = picture.holder_count() == 1 and not dead and not has_outage
    if is_alone and cluster["replica_quorum"][0] == 1 and not cluster["is_one_host"]:
        detail = "One member holds all data. If it dies, the data is gone."
        yield problem("note", "Yes, but it is alone.", detail, "Start a second one.")
