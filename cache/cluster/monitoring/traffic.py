"""The figures of maps, functions and keys, over all hosts of a `Picture`. Pure.

Rates are per second, shares are 0 to 1, and None is unknown.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, get_args

from cache.cluster.monitoring.entries import key_text
from cache.cluster.monitoring.histogram import add_up, percentiles
from cache.cluster.monitoring.status import STEP, STEPS, FunctionField, Json, MapSample, Picture
from cache.store.hot_keys import SAMPLE_EVERY

SECONDS_MIN: Final = 0.5
"""A host must have measured for this long before it has rates."""

KEYS_SHOWN: Final = 5

HOT_FACTOR: Final = 5
HOT_LEAD: Final = 0.2
HOT_SHARES: Final = (0.02, 0.6)
"""A hot key has `HOT_FACTOR` times an even share of its map's reads, or among few keys `HOT_LEAD` more than
that. The share that it needs stays within `HOT_SHARES`.
"""

SAMPLES_MIN: Final = 5
DEVIATIONS: Final = 3.5
"""Standard deviations by which a key's samples must exceed that share, so that chance makes no key hot."""


def hit_rates(picture: Picture, name: str | None = None) -> Json:
    """Return the share of the reads that found a value, of one map or all: lately, and since the start."""
    hosts = picture.hosts.values()
    recent = [
        (one["hits"] / seconds, one["misses"] / seconds)
        for host in hosts
        if (seconds := host["recent"]["seconds"]) >= SECONDS_MIN
        for own, one in host["recent"]["maps"].items()
        if name in (None, own)
    ]
    maps = (one for host in hosts for one in host["readings"]["maps"].items())
    totals = [(one["hits"], one["misses"]) for own, one in maps if name in (None, own)]
    return {"hits": _share(recent), "hits_since_start": _share(totals)}


def _share(counts: list[tuple[float, float]] | list[tuple[int, int]]) -> float | None:
    reads = sum(hits + misses for hits, misses in counts)
    return sum(hits for hits, _ in counts) / reads if reads else None


def maps(picture: Picture) -> list[Json]:
    """Return the size, the hit rate, the rates and the percentiles of each map."""
    names = sorted({name for host in picture.hosts.values() for name in host["recent"]["maps"]})
    return [_map_row(picture, name) | {"trend": _trend(picture, name)} for name in names]


def _map_row(picture: Picture, name: str) -> Json:
    """Hosts count the calls that they make, and those that they serve. Each count misses some."""
    recents = [host["recent"] for host in picture.hosts.values()]
    parts = [(one["maps"][name], one["seconds"]) for one in recents if name in one["maps"]]

    def rate(*counts: Callable[[MapSample], int]) -> float | None:
        if any(one["seconds"] < SECONDS_MIN for one in recents):
            return None
        return max(sum(count(part) / seconds for part, seconds in parts) for count in counts)

    return {
        "name": name,
        "entries": sum(part["entries"] for part, _ in parts),
        "memory": sum(part["memory"] for part, _ in parts),
        "memory_limit": sum(part["limit"] or 0 for part, _ in parts if part["memory"]) or None,
        **hit_rates(picture, name),
        "reads": rate(
            lambda one: one["hits"] + one["misses"], lambda one: sum(one["durations"][0])
        ),
        "writes": rate(
            lambda one: one["sets"] + one["deletes"], lambda one: sum(one["durations"][1])
        ),
        "evicted": rate(lambda one: one["evicted"]),
        **percentiles(add_up(one for part, _ in parts for one in part["durations"])),
    }


def _trend(picture: Picture, name: str) -> list[float]:
    """Return a map's reads per second. Four steps make one point, so that ten minutes have 30."""
    made, served = Counter[int](), Counter[int]()
    for host in picture.hosts.values():
        for number, _, reads in host["recent"]["trends"]:
            made[number] += reads.get(name, (0, 0))[0]
            served[number] += reads.get(name, (0, 0))[1]
    numbers = sorted(made)
    points = [numbers[max(0, end - 4) : end] for end in range(len(numbers), 0, -4)][::-1]
    return [
        sum(max(made[one], served[one]) for one in point) / len(point) / STEP for point in points
    ]


def functions(picture: Picture) -> list[Json]:
    """Return the counts of each cached function since the start, its hit rate, and its mean load time."""
    rows: dict[tuple[str, str], Json] = {}
    for one in (one for host in picture.hosts.values() for one in host["readings"]["functions"]):
        row = rows.setdefault((one["map"], one["name"]), {"map": one["map"], "name": one["name"]})
        for field in get_args(FunctionField):
            row[field] = row.get(field, 0) + dict(one)[field]
    for row in rows.values():
        row["hit_rate"] = _share([(row["hits"], row["misses"])])
        row["load_time"] = row["load_seconds"] / row["loads"] if row["loads"] else None
    return [rows[key] for key in sorted(rows)]


def latencies(picture: Picture) -> Json:
    """Return the percentiles of all calls for each step, oldest first; None for a step without calls."""
    by_step: dict[int, list[list[int]]] = {}
    for host in picture.hosts.values():
        for number, durations, _ in host["recent"]["trends"]:
            by_step.setdefault(number, []).append(durations)
    numbers = range(min(by_step, default=0), max(by_step, default=-1) + 1)[-STEPS:]
    steps = [percentiles(add_up(by_step.get(number, ()))) for number in numbers]
    return {
        "step": STEP,
        "p50": [one["p50"] for one in steps],
        "p99": [one["p99"] for one in steps],
    }


def keys(picture: Picture) -> Json:
    """Return the keys that are read far more than others, and those with the longest calls."""
    hot = sorted(_hot_keys(picture), key=lambda one: -one["reads"])
    slow: dict[tuple[str, bytes], Json] = {}
    calls = (call for host in picture.hosts.values() for call in host["recent"]["slow"])
    for name, key, seconds, is_read in sorted(calls, key=lambda call: -call[2]):
        call, cause = ("read", "a write") if is_read else ("write", "copies")
        why = f"A {call} waited for {cause} or a store"
        found = {"map": name, "key": key_text(key), "longest": seconds, "why": why, "call": call}
        slow.setdefault((name, key), found)
    return {"hot": hot[:KEYS_SHOWN], "slow": list(slow.values())[:KEYS_SHOWN]}


def _hot_keys(picture: Picture) -> Iterable[Json]:
    samples, rates = Counter[tuple[str, bytes]](), dict[tuple[str, bytes], float]()
    for recent in (host["recent"] for host in picture.hosts.values()):
        for name, key, count in recent["hot"]:
            samples[name, key] += count
            rate = count * SAMPLE_EVERY / max(recent["seconds"], SECONDS_MIN)
            rates[name, key] = rates.get((name, key), 0.0) + rate
    rows = {name: _map_row(picture, name) for name, _ in samples}
    sampled = Counter(name for name, _ in samples)
    for (name, key), count in samples.items():
        if count >= SAMPLES_MIN and (reads := rows[name]["reads"]):
            share, even = (
                min(1.0, rates[name, key] / reads),
                1 / max(rows[name]["entries"], sampled[name]),
            )
            needed = sorted((*HOT_SHARES, min(HOT_FACTOR * even, even + HOT_LEAD)))[1]
            if _at_least(share, count / share) >= needed:
                yield {"map": name, "key": key_text(key), "reads": share * reads, "share": share}


def _at_least(share: float, size: float) -> float:
    """Return the lowest true share that explains a sample. Source: Wilson's score interval."""
    spread = DEVIATIONS**2 / size
    error = math.sqrt(spread * share * (1 - share) + spread**2 / 4)
    return (share + spread / 2 - error) / (1 + spread)
