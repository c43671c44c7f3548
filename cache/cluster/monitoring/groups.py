"""The consensus groups in a `Picture`, and their problems. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from cache.cluster.ids import replica_member
from cache.cluster.monitoring.status import GroupStatus, Json, Picture
from cache.cluster.monitoring.words import listed, problem
from cache.cluster.raft.status import NOT_CREATED

BEHIND_MIN: Final = 100
"""A voter is behind if it lacks this many entries. A busy group always has a few under way."""


def groups(picture: Picture) -> list[Json]:
    """Return each group as its leader sees it, or else as the best informed member does.

    Groups that were created apart under one name have a row each. `spare` counts the voters that a group can
    still lose, and is negative without a majority.
    """
    found: list[Json] = []
    for name in sorted({name for host in picture.hosts.values() for name in host["groups"]}):
        reports = sorted(
            _reports(picture, name),
            key=lambda one: (one["term"], one["role"] == "leader", one["commit"], one["uuid"]),
        )
        # Only a running replica reports voters. The last report of each uuid is its best.
        running = {one["uuid"]: one for one in reports if one["voters"]}
        found += [_row(picture, name, one) for one in running.values() or reports[-1:]]
    return found


def halted(picture: Picture) -> dict[str, str]:
    """Return why replicas have stopped, by the name of their member."""
    return {
        host["readings"]["name"]: info["halted"]
        for host in picture.hosts.values()
        for info in host["groups"].values()
        if info["halted"]
    }


def group_outages(picture: Picture) -> Iterator[Json]:
    """Yield a problem for each group whose calls fail."""
    rows, title = groups(picture), "No consistent locks can be acquired."
    for name in dict.fromkeys(row["name"] for row in rows):
        group, *others = (row for row in rows if row["name"] == name)
        reports = _reports(picture, name)
        delays = [one["waits_for"] for one in reports if one["waits_for"].startswith(NOT_CREATED)]
        if others:
            detail = "They were created apart and never merge, so a lock can have two holders."
            todo = "Choose one, and restart the other's members without their data."
            yield problem("act", f"{len(others) + 1} groups have the name {name}.", detail, todo)
        elif group["spare"] < 0:
            detail = f"The group {name} has no majority of its voters."
            yield problem("act", title, detail, _remedy_for_majority(picture, group))
        elif delays and not any(one["uuid"] for one in reports):
            todo = "Start the missing members, or lower consistent.expected_size."
            yield problem("act", title, f"The group {name} is needed, but {delays[0]}.", todo)


def _reports(picture: Picture, name: str) -> list[GroupStatus]:
    return [host["groups"][name] for host in picture.hosts.values() if name in host["groups"]]


def _remedy_for_majority(picture: Picture, group: Json) -> str:
    if halted(picture):
        return "Restart its voters, after you have repaired those that stopped."
    live = {one["name"] for one in picture.seed["members"]}
    absent = [one["member"] for one in group["voters"] if one["member"] not in live]
    start = f"Start {listed(absent) or 'its voters'} again. " * bool(absent or not group["voters"])
    return (
        f"{start}If most voters have lost their logs, as a restart without data_dir does, the group is"
        ' lost and needs `give_up`: see "When a group is lost" in the documentation.'
    )


def _row(picture: Picture, name: str, info: GroupStatus) -> Json:
    live = {one["name"] for one in picture.seed["members"]}
    voters: list[Json] = []
    for voter in info["voters"]:
        member, behind = replica_member(voter), info["lag"].get(voter, 0)
        state = "behind" if behind >= BEHIND_MIN else "ok"
        is_gone = voter in info["gone"] or member not in live
        voters.append({"member": member, "state": "gone" if is_gone else state, "behind": behind})
    if voters:
        spare = sum(one["state"] != "gone" for one in voters) - len(voters) // 2 - 1
        waits_for = "an election" if spare >= 0 else "most voters are gone"
    elif not info["uuid"] or info["shared_log"]:
        spare, waits_for = 0, info["waits_for"]
    elif len(picture.hosts) < len(picture.seed["members"]):
        spare, waits_for = 0, "no voter answers"
    else:
        spare, waits_for = -1, "no voter runs"
    leader = replica_member(info["leader"]) if info["leader"] else None
    has_leader = leader in live and spare >= 0
    return {
        "name": name,
        "leader": leader if has_leader else None,
        "term": info["term"],
        "voters": voters,
        "spare": spare,
        "is_shared_log": bool(info["shared_log"]),
        "waits_for": None if has_leader else waits_for,
    }
