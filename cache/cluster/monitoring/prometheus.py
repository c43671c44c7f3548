"""Formats the readings of members for Prometheus. Pure.

Source: Prometheus, Exposition formats, text format 0.0.4.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final

from cache.cluster.monitoring.histogram import BOUNDS
from cache.cluster.monitoring.readings import BY_MAP, BY_TASK, DURATIONS, Reading, describe
from cache.cluster.monitoring.report_types import MetricsReport

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


def exposition(reports: Iterable[MetricsReport]) -> str:
    """Return the text of `/metrics` for the reports that `inspect("metrics")` gives, one of each member."""
    families: dict[str, list[str]] = {}
    for report in reports:
        for reading, lines in _families(report):
            families.setdefault(reading.prometheus_name, _head(reading)).extend(lines)
    return "".join(f"{line}\n" for name in sorted(families) for line in families[name])


def task_exposition(tasks: Sequence[Mapping[str, object]]) -> str:
    """Return the text of `/metrics` for the rows of the dashboard's `tasks`."""
    lines = []
    for field, reading in BY_TASK.items():
        name = reading.prometheus_name
        lines += _head(reading)
        lines += [f"{name}{{{_label('task', str(task['name']))}}} {task[field]}" for task in tasks]
    return "".join(f"{line}\n" for line in lines)


def _head(reading: Reading) -> list[str]:
    name = reading.prometheus_name
    return [f"# HELP {name} {reading.meaning}", f"# TYPE {name} {reading.kind}"]


def _families(report: MetricsReport) -> Iterator[tuple[Reading, list[str]]]:
    member = _label("member", report["name"])
    for kind, values in (("counter", report["counters"]), ("gauge", report["gauges"])):
        for name, value in values.items():
            reading = describe(name, kind)
            yield reading, [f"{reading.prometheus_name}{{{member}}} {float(value)!r}"]
    for map_name, figures in report["maps"].items():
        labels = f"{member},{_label('map', map_name)}"
        for field, reading in BY_MAP.items():
            yield reading, [f"{reading.prometheus_name}{{{labels}}} {figures[field]}"]
    name = DURATIONS.prometheus_name
    for map_name, call, counts, seconds in report["durations"]:
        labels = f"{member},{_label('map', map_name)},{_label('call', call)}"
        buckets = zip((*BOUNDS, "+Inf"), accumulate(counts), strict=True)
        lines = [f'{name}_bucket{{{labels},le="{bound}"}} {count}' for bound, count in buckets]
        lines += [f"{name}_sum{{{labels}}} {seconds!r}", f"{name}_count{{{labels}}} {sum(counts)}"]
        yield DURATIONS, lines


def _label(name: str, value: str) -> str:
    escaped = value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
    return f'{name}="{escaped}"'
