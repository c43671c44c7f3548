"""The words for the facts of an event, and an observer's memory of them. Pure."""

from __future__ import annotations

from itertools import count
from typing import Any, Final, cast

from cache.cluster.monitoring.status import EventFacts, HostStatus, Json, Picture, WorkerStatus
from cache.cluster.monitoring.words import listed, many, span

EVENTS_MAX: Final = 50

LEVELS: Final = {"lost": "act", "emptied": "act", "healed": "look"}

TITLES: Final = {
    "lost": "{partitions} lost all copies",
    "healed": "A split healed: {names} {are} back",
    "emptied": "All entries were lost",
    "started store": "The store began",
    "died cut off": "{names} was cut off",
}
"""By kind and cause, or else by kind. Any other title is the member's name and the kind."""

CAUSES: Final = {
    "started": "Its process was started at {address}.",
    "started store": "A process opened the cache, and found no store to continue.",
    "joined": "It was started at {address}.",
    "left": "It stopped gracefully.",
    "died": "Another member could not reach it, and declared it dead.",
    "died replaced": "A new process listens at its address.",
    "died refused": "Its port refused connections, so its process has ended, or a firewall rejects them.",
    "died silent": "It gave no answer for {silence}. Its process, its host or the network has stopped.",
    "died cut off": "It was declared dead, and has come back.",
    "lost": "Their last copies were on {names}.",
    "healed": "The network was split, or a process stalled, for at least {silence}.",
    "emptied": "Every member that held them has stopped, and the cluster began empty.",
    "emptied store": "The store was removed or had outlived its dump_lifetime, and a new one began.",
}


def new_event(number: int, kind: str, at: float, **facts: Any) -> EventFacts:  # Any: its fields
    """Return an event that is still open, unless `facts` say otherwise."""
    empty: Json = {"ended_at": None, "members": [], "partitions": [], "cause": "", "silence": 0.0}
    own = {"id": number, "kind": kind, "at": at, "owned": 0, "copies": 0}
    return cast(EventFacts, empty | own | facts)


def worded(event: EventFacts) -> Json:
    """Return an event with its level, its title, its cause, and its consequences once it has ended."""
    kind, names = event["kind"], list(dict.fromkeys(one["name"] for one in event["members"]))
    exact = f"{kind} {event['cause']}"
    fields = {
        "names": listed(names),
        "are": "is" if len(names) == 1 else "are",
        "address": listed([one["address"] for one in event["members"]]),
        "partitions": many(len(event["partitions"]), "partition"),
        "silence": span(event["silence"]),
    }
    return {
        **event,
        "level": "wait" if kind == "died" and event["copies"] else LEVELS.get(kind, "note"),
        "title": TITLES.get(exact, TITLES.get(kind, f"{{names}} {kind}")).format_map(fields),
        "because": CAUSES.get(exact, CAUSES[kind]).format_map(fields),
        "then": _consequences(event),
    }


def _consequences(event: EventFacts) -> list[str]:
    if (ended_at := event["ended_at"]) is None or event["cause"] == "cut off":
        return []
    took, copies = span(ended_at - event["at"]), many(event["copies"], "copy", "copies")
    fate = "Some partitions had no other copy" if event["partitions"] else "No partition was lost"
    match event["kind"]:
        case "lost":
            return ["They begin empty"]
        case "emptied":
            return [f"The cache had {many(event['copies'], 'entry', 'entries')} before"]
        case "healed":
            return [
                f"All had the same entries after {took}; a key that the smaller side wrote is dropped"
            ]
        case "joined" if event["copies"]:
            return [f"It received {copies} in {took}"]
        case "left" if event["copies"] or event["owned"]:
            return [fate]
        case "died" if event["copies"]:
            return [f"Others took over its {many(event['owned'], 'partition')} in {took}", fate]
        case _:
            return []


def worker_deaths(picture: Picture) -> list[Json]:
    """Return an event for each worker that has ended without closing, newest first."""
    deaths = [
        _death(host, worker, worker["died_at"])
        for host in picture.hosts.values()
        for worker in host["workers"] or ()
        if worker["died_at"]
    ]
    return sorted(deaths, key=lambda one: -one["at"])


def _death(host: HostStatus, worker: WorkerStatus, at: float) -> Json:
    name, store = host["readings"]["name"], host["store"]
    # On one host, the store may have ended with its last process. A member's own events say that.
    is_kept = not host["cluster"]["is_one_host"] or (
        store["folder"] and host["now"] - host["uptime"] < at
    )
    return {
        **new_event(0, "worker", at, ended_at=at),
        "id": f"{name}/{worker['pid']}/{worker['since']}",
        "level": "note",
        "pid": worker["pid"],
        "title": f"Worker {worker['pid']} on {name} died",
        "because": "It was killed, crashed, or exited without closing the cache.",
        "then": ["Nothing was lost: the entries are in the store"] if is_kept else [],
    }


class EventMemory:
    """Keeps the events that members forget when they restart, and notices the loss of all entries.

    The events that only it has have negative ids.
    """

    def __init__(self) -> None:
        self._numbers = count(-1, -1)
        self._witness, self._births, self._entry_count = "", set[int](), 0
        self._current: list[EventFacts] = []
        self._earlier: list[EventFacts] = []
        self._losses: list[tuple[set[int], EventFacts]] = []
        """Each loss, newest first, with the births of the partitions that it ended."""

    def follow(self, witness: HostStatus, entry_count: int) -> list[EventFacts]:
        """Take the status of the oldest member, and return all events, newest first."""
        births, events, now = set(witness["cluster"]["births"]), witness["events"], witness["now"]
        if births and events:
            is_anew = births.isdisjoint(self._births)
            if is_anew or witness["id"] != self._witness:
                kept = [
                    one for one in (*self._current, *self._earlier) if one["at"] < events[-1]["at"]
                ]
                self._earlier = [{**one, "id": next(self._numbers)} for one in kept[:EVENTS_MAX]]
            # A member that began alone may have stood for the cluster until it met the others.
            self._losses = [one for one in self._losses if births.isdisjoint(one[0])]
            if is_anew and self._entry_count:
                facts = {
                    "cause": "store" * witness["cluster"]["is_one_host"],
                    "copies": self._entry_count,
                }
                loss = new_event(next(self._numbers), "emptied", now, ended_at=now, **facts)
                self._losses = [(self._births, loss), *self._losses][:EVENTS_MAX]
            self._witness, self._births, self._current = witness["id"], births, events
            self._entry_count = entry_count
        found = [*(loss for _, loss in self._losses), *(events or self._current), *self._earlier]
        return sorted(found, key=lambda one: -one["at"])
