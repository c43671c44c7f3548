"""Hands the readings of members and of tasks to prometheus_client, which writes the text of `/metrics`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from prometheus_client import CollectorRegistry, Metric, generate_latest
from prometheus_client.registry import Collector

from cache.cluster.monitoring.histogram import BOUNDS
from cache.cluster.monitoring.readings import (
    BY_FUNCTION,
    BY_MAP,
    BY_TASK,
    DURATIONS,
    Reading,
    describe,
)
from cache.cluster.monitoring.status import Readings

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
"""Every release of Prometheus reads this version, and our names need no later one."""


def exposition(reports: Iterable[Readings]) -> str:
    """Return the text of `/metrics` for the readings of some members."""
    scrape = _Scrape()
    for report in reports:
        member = {"member": report["name"]}
        for kind, values in (("counter", report["counters"]), ("gauge", report["gauges"])):
            for name, value in values.items():
                scrape.add(describe(name, kind), member, value)
        for name, figures in report["maps"].items():
            for field, reading in BY_MAP.items():
                scrape.add(reading, {**member, "map": name}, figures[field])
        for function in report["functions"]:
            labels = {**member, "map": function["map"], "function": function["name"]}
            for counted, reading in BY_FUNCTION.items():
                scrape.add(reading, labels, function[counted])
        for name, call, counts, seconds in report["durations"]:
            labels = {**member, "map": name, "call": call}
            for bound, count in zip((*BOUNDS, "+Inf"), accumulate(counts), strict=True):
                scrape.add(DURATIONS, {**labels, "le": str(bound)}, count, "_bucket")
            scrape.add(DURATIONS, labels, seconds, "_sum")
            scrape.add(DURATIONS, labels, sum(counts), "_count")
    return scrape.text()


def task_exposition(tasks: Sequence[Mapping[str, Any]]) -> str:  # Any: JSON values
    """Return the text of `/metrics` for the rows of the dashboard's `tasks`."""
    scrape = _Scrape()
    for field, reading in BY_TASK.items():
        scrape.family(reading)
        for task in tasks:
            scrape.add(reading, {"task": task["name"]}, task[field])
    return scrape.text()


class _Scrape(Collector):
    """The samples of one response. They stay out of the application's own registry."""

    def __init__(self) -> None:
        self._families: dict[str, Metric] = {}

    def family(self, reading: Reading) -> Metric:
        if (name := reading.prometheus_name) not in self._families:
            stem = name.removesuffix("_total") if reading.kind == "counter" else name
            self._families[name] = Metric(stem, reading.help, reading.kind)
        return self._families[name]

    def add(self, reading: Reading, labels: dict[str, str], value: float, suffix: str = "") -> None:
        self.family(reading).add_sample(reading.prometheus_name + suffix, labels, value)

    def collect(self) -> list[Metric]:
        return [self._families[name] for name in sorted(self._families)]

    def text(self) -> str:
        registry = CollectorRegistry()
        registry.register(self)
        return generate_latest(registry).decode()
