"""Counters and gauges in an injected registry. Nothing is global.

Counting costs one addition. `snapshot()` returns all readings by name, for `stats()` and for exporters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping


class MetricCounter:
    """A number that only rises."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0

    def add(self, amount: int = 1) -> None:
        """Increase the counter by `amount`."""
        self.value += amount


class Metrics:
    """A registry of named readings."""

    def __init__(self) -> None:
        self._counters: dict[str, MetricCounter] = {}
        self._gauges: dict[str, Callable[[], float]] = {}
        self._groups: list[Callable[[], Mapping[str, float]]] = []

    def counter(self, name: str) -> MetricCounter:
        """Return the counter `name`, creating it on first use."""
        counter = self._counters.get(name)
        if counter is None:
            counter = self._counters[name] = MetricCounter()
        return counter

    def gauge(self, name: str, read: Callable[[], float]) -> None:
        """Register a gauge. Each snapshot calls `read`."""
        self._gauges[name] = read

    def include(self, read: Callable[[], Mapping[str, float]]) -> None:
        """Register readings that are taken together. Each snapshot calls `read`."""
        self._groups.append(read)

    def snapshot(self) -> dict[str, float]:
        """Return every reading by name, sorted."""
        readings: dict[str, float] = {name: c.value for name, c in self._counters.items()}
        readings.update((name, read()) for name, read in self._gauges.items())
        for group in self._groups:
            readings.update(group())
        return dict(sorted(readings.items()))
