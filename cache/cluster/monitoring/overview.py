"""The overview of a `Picture`: problems, members, replicas, and whether a member may restart. Pure."""

from __future__ import annotations

import math

from cache.cluster.ids import PROCESS_TAG
from cache.cluster.monitoring.events import worded, worker_deaths
from cache.cluster.monitoring.groups import groups
from cache.cluster.monitoring.members import member_rows
from cache.cluster.monitoring.problems import outages, problems, unreadable
from cache.cluster.monitoring.status import Json, Picture
from cache.cluster.monitoring.traffic import hit_rates
from cache.cluster.monitoring.words import many


def overview(picture: Picture) -> Json:
    """Return the state of the whole cluster. Only a host without `peers` has a `store`."""
    seed, rows, is_one_host = picture.seed, member_rows(picture), picture.cluster["is_one_host"]
    events = map(worded, picture.events)
    troubles = [one for one in events if one["level"] != "note" or one["kind"] == "started"]
    ends = (one["ended_at"] or seed["now"] for one in (*troubles, *worker_deaths(picture)))
    return {
        "now": seed["now"],
        "cluster": seed["application"],
        "seen_by": seed["readings"]["name"],
        "version": seed["version"],
        "quiet_since": max(ends, default=None),
        **hit_rates(picture),
        "problems": problems(picture, rows),
        "members": rows,
        "copies": _copies(picture),
        "restart": _restart_workers(picture) if is_one_host else _restart_member(picture, rows),
        "store": {**seed["store"], "processes": len(rows[0]["workers"] or ())}
        if is_one_host
        else None,
    }


def table_text(picture: Picture) -> str:
    """Return a text that changes whenever the holders of a partition, or the lost ones, do."""
    return f"{picture.cluster['table']}/{len(picture.lost())}"


def _copies(picture: Picture) -> Json:
    cluster, missing = picture.cluster, picture.cluster["missing"]
    repairs = [one for one in picture.events if one["kind"] == "died" and not one["ended_at"]]
    repairs = [one for one in repairs if one["id"] > 0]  # Nobody ends those of a departed witness.
    at_first, left = max(missing, sum(one["copies"] for one in repairs)), None
    if repairs and missing < at_first and picture.can_repair():
        left = (picture.seed["now"] - repairs[-1]["at"]) * missing / (at_first - missing)
    return {
        "partitions": cluster["partitions"],
        "wanted": cluster["wanted"],
        "possible": cluster["possible"],
        "missing": missing,
        "table": table_text(picture),
        "missing_at_first": at_first,
        "can_repair": picture.can_repair(),
        "seconds_left": left,
        "lost": len(picture.lost()),
    }


def _restart_workers(picture: Picture) -> Json:
    why = "The entries stay in the store, however the processes stop."
    if not picture.seed["store"]["outlasts_processes"]:
        why = "Keep one process running, because with dump_lifetime=none the entries end with the last."
    return {"safe": True, "next": picture.seed["readings"]["name"], "command": None, "why": why}


def _restart_member(picture: Picture, rows: list[Json]) -> Json:
    """Return whether one more member may stop, and which: the oldest one.

    That is usually the coordinator. It cannot come last, because nothing records when a rollout began.
    """
    if why := _why_no_restart(picture, rows):
        return {"safe": False, "next": None, "command": None, "why": why}
    holders, wanted = [row for row in rows if row["holds_data"]], picture.cluster["wanted"]
    chosen, why = holders[0], "The others can take all that it holds."
    # A full cache evicts all the time, so this forbids no restart.
    growth = len(holders) / max(len(holders) - 1, wanted) if len(holders) > wanted else 0
    if any((row["memory"] or 0) * growth > (row["memory_limit"] or math.inf) for row in holders):
        why = "The others take over, but may reach their memory limit and evict."
    name, command = picture.seed["application"], None
    # A drain stops only the member. The application around it would stay up without it.
    if chosen["workers"] is not None or PROCESS_TAG in chosen["tags"]:
        why += " Restart its host, or the application that runs it."
    else:
        command = f"cache drain --at {chosen['address']}" + f" --cluster-name {name}" * (
            name != "cache"
        )
    return {"safe": True, "next": chosen["name"], "command": command, "why": why}


def _why_no_restart(picture: Picture, rows: list[Json]) -> str | None:
    cluster, live = picture.cluster, [row for row in rows if row["state"] != "dead"]
    why, (needed, setting) = None, cluster["replica_quorum"]
    staying, fewer = picture.holder_count() - 1, "With one member fewer"
    if staying < 1:
        why = "Nobody could take over its data."
    elif picture.lost() and len(live) < len(rows):
        why = "Partitions were just lost. Find out first whether the network is split."
    elif busy := [row for row in live if row["state"] != "alive"]:
        why = f"Wait for {busy[0]['name']}. {busy[0]['why']}"
    elif picture.unreadable:
        why = f"The report of {unreadable(picture)} cannot be read, so partitions may still move."
    elif cluster["missing"]:
        why = f"Wait for {many(cluster['missing'], 'missing copy', 'missing copies')}."
    elif moving := [one for one in picture.hosts.values() if one["cluster"]["unfinished"]]:
        counts = ", ".join(f"{name}={n}" for name, n in moving[0]["cluster"]["unfinished"].items())
        why = f"Wait until no partition moves. {moving[0]['readings']['name']} reports {counts}."
    elif staying <= len(absent := cluster["absent_voters"]):
        why = f"{fewer}, most votes would be missing. Start {', '.join(absent)}, or use `cache forget`."
    elif staying < cluster["member_quorum"]:
        why = f"{fewer}, the cluster would be below its member_quorum."
    elif staying < needed:
        why = f"{fewer}, the cluster would be below its {setting}."
    elif tight := [one["name"] for one in groups(picture) if one["voters"] and one["spare"] < 1]:
        why = f"{fewer}, the group {tight[0]} would have no majority."
    elif outage := next(outages(picture), None):
        why = f"{outage['title']} Solve that first."
    return why
