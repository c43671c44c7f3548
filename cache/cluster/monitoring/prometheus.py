"""Formats the readings of members for Prometheus. Pure.

Source: Prometheus, Exposition formats, text format 0.0.4.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from cache.cluster.monitoring.histogram import BOUNDS

# Any: MessagePack values, in this whole module.

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

BY_MAP: Final = {
    "hits": ("cache_map_hits_total", "Reads of this process that found a value."),
    "misses": ("cache_map_misses_total", "Reads of this process that found no value."),
    "sets": ("cache_map_sets_total", "Values that this process stored."),
    "deletes": ("cache_map_deletes_total", "Entries that this process deleted."),
    "evicted": ("cache_map_evictions_total", "Entries that this member evicted as their owner."),
    "entries": ("cache_map_entries", "Entries that this member owns."),
    "memory": ("cache_map_memory_bytes", "Estimated memory on this member, backups included."),
}
DURATIONS: Final = (
    "cache_call_duration_seconds",
    "Time in which the owner answered a call for one key, including the wait for its backups.",
)


def exposition(reports: Sequence[Mapping[str, Any]]) -> str:
    """Return the text of `/metrics` for the reports that `inspect("metrics")` gives, one of each member."""
    families: dict[str, list[str]] = {}
    for report in reports:
        for name, kind, meaning, lines in _families(report):
            head = [f"# HELP {name} {meaning}", f"# TYPE {name} {kind}"]
            families.setdefault(name, head).extend(lines)
    return "".join(f"{line}\n" for name in sorted(families) for line in families[name])


def _families(report: Mapping[str, Any]) -> Iterator[tuple[str, str, str, list[str]]]:
    member = _label("member", report["name"])
    for kind, suffix in (("counter", "_total"), ("gauge", "")):
        for reading, value in report[f"{kind}s"].items():
            name = f"cache_{re.sub(r'[^a-zA-Z0-9]', '_', reading)}{suffix}"
            meaning = f"The {kind} {reading} of this member."
            yield name, kind, meaning, [f"{name}{{{member}}} {float(value)!r}"]
    for map_name, counts in report["maps"].items():
        labels = f"{member},{_label('map', map_name)}"
        for count, (name, meaning) in BY_MAP.items():
            kind = "counter" if name.endswith("_total") else "gauge"
            yield name, kind, meaning, [f"{name}{{{labels}}} {counts[count]}"]
    name, meaning = DURATIONS
    for map_name, call, counts, seconds in report["durations"]:
        labels = f"{member},{_label('map', map_name)},{_label('call', call)}"
        buckets = zip((*BOUNDS, "+Inf"), accumulate(counts), strict=True)
        lines = [f'{name}_bucket{{{labels},le="{bound}"}} {count}' for bound, count in buckets]
        lines += [f"{name}_sum{{{labels}}} {seconds!r}", f"{name}_count{{{labels}}} {sum(counts)}"]
        yield name, "histogram", meaning, lines


def _label(name: str, value: str) -> str:
    escaped = value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
    return f'{name}="{escaped}"'
