"""One row for each member of a `Picture`: its state, its figures and its workers. Pure."""

from __future__ import annotations

from statistics import median_low
from typing import Final

from cache.cluster.monitoring.events import worded
from cache.cluster.monitoring.histogram import add_up, percentiles, quantile
from cache.cluster.monitoring.status import (
    EventFacts,
    Json,
    ListedMember,
    MemberIdentity,
    Picture,
)
from cache.cluster.monitoring.traffic import SECONDS_MIN
from cache.cluster.monitoring.words import many, span

SLOW_P99: Final = 0.01
SLOW_FACTOR: Final = 5
SLOW_STALL: Final = 1.0
"""A member is slow if its loop stalls for longer than `SLOW_STALL` seconds, or if its p99 exceeds both
`SLOW_P99` and `SLOW_FACTOR` times the members' median.
"""

NO_FIGURES: Final = dict.fromkeys(
    (
        *("pid", "coordinator", "holds_data", "owned", "copies", "memory", "memory_limit"),
        *("uptime", "stall", "calls", "p50", "p99", "slow", "workers"),
    )
)


def member_rows(picture: Picture) -> list[Json]:
    """Return the live members, oldest first, and then those that died recently.

    The `state` is one of alive, suspect, joining, leaving and dead, and `why` explains it.
    """
    slow = _slower_than_others(picture)
    rows = [_live_row(picture, one, slow.get(one["id"])) for one in picture.seed["members"]]
    rows += [
        {**NO_FIGURES, **member, "state": "dead", "why": worded(event)["because"]}
        for event in reversed(
            picture.recent("died")
        )  # The latest death of each replaces the others.
        for member in event["members"]
        if event["copies"] and event["id"] > 0 and not _is_replaced(picture, member, event)
    ]
    return list({(row["name"], row["address"]): row for row in rows}.values())


def _live_row(picture: Picture, member: ListedMember, why_slow: str | None) -> Json:
    state, why = _state(picture, member)
    if member["lag"] > SLOW_STALL:
        why_slow = f"Its event loop stalled for {span(member['lag'])}."
    row: Json = {**NO_FIGURES, **member, "state": state, "why": why or why_slow}
    row |= {"coordinator": member["is_coordinator"], "stall": member["lag"], "slow": bool(why_slow)}
    if (host := picture.hosts.get(member["id"])) is None:
        return row
    recent, workers = host["recent"], host["workers"]
    durations = add_up(one for part in recent["maps"].values() for one in part["durations"])
    return row | {
        **percentiles(durations),
        "pid": host["pid"],
        "memory": host["store"]["memory"],
        "memory_limit": host["store"]["memory_limit"],
        "uptime": host["uptime"],
        "calls": sum(durations) / recent["seconds"] if recent["seconds"] >= SECONDS_MIN else None,
        "workers": workers and [one["pid"] for one in workers if not one["died_at"]],
    }


def _state(picture: Picture, member: ListedMember) -> tuple[str, str | None]:
    if member["state"] == "suspect":
        return "suspect", "It does not answer. If it stays silent, it is declared dead."
    if member["id"] not in picture.hosts and member["id"] not in picture.unreadable:
        causes = f"It is starting or stalled, or {member['address']} cannot be reached from here."
        return "suspect", f"It does not answer. {causes}"
    if member["leaving"]:
        return "leaving", f"It still hands over {many(member['copies'], 'copy', 'copies')}."
    if member["holds_data"] and not member["copies"]:
        return "joining", "It is receiving its first copies."
    return member["state"], None


def _slower_than_others(picture: Picture) -> dict[str, str]:
    """Return why members are slow, by id. Only writes wait for backups, so each kind is compared apart."""
    found = {}
    for place, kind in enumerate(("reads", "writes, with their backups,")):
        p99s = {}
        for member, host in picture.hosts.items():
            durations = add_up(one["durations"][place] for one in host["recent"]["maps"].values())
            if (p99 := quantile(durations, 0.99)) is not None:
                p99s[member] = p99
        usual = median_low(p99s.values() or [0.0])
        for member, p99 in p99s.items():
            if p99 > max(SLOW_P99, SLOW_FACTOR * usual):
                found[member] = f"Its {kind} need {span(p99)} where others need {span(usual)}."
    return found


def _is_replaced(picture: Picture, dead: MemberIdentity, death: EventFacts) -> bool:
    """Return whether a dead member came back, or a later one with data has started on its host."""
    live, since = picture.seed["members"], picture.seed["now"] - death["at"]
    stops = [event for event in picture.recent("left") if event["id"] > death["id"]]
    others: list[MemberIdentity] = [*live, *(one for event in stops for one in event["members"])]
    if any(dead["name"] == one["name"] or dead["address"] == one["address"] for one in others):
        return True
    holders = (one for one in live if one["holds_data"])
    neighbours = [one["id"] for one in holders if dead["host"] and dead["host"] == one["host"]]
    return any(host["uptime"] < since for host in filter(None, map(picture.hosts.get, neighbours)))
