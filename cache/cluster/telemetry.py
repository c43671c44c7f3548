"""OpenTelemetry for a member or a client: spans that follow a call across members, and all readings.

The package never imports this module. `instrument` wraps one router and one endpoint, or the backend of one
host, so other nodes pay nothing. Spans name maps and members, never keys, values or the text of an error.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

from cache.backends.host import Host
from cache.cluster.client.client import ClusterClient
from cache.cluster.host_node import HostNode
from cache.cluster.monitoring.histogram import BOUNDS
from cache.cluster.monitoring.readings import BY_MAP, COUNTERS, GAUGES, HOST_GAUGES
from cache.cluster.monitoring.report_types import MetricsReport
from cache.cluster.node import Node
from cache.errors import CacheError, ConfigError
from cache.features.entries.operations import Edits, Get, Put, Removals
from cache.features.handle import Handle
from cache.ports.reports import Reports
from cache.store.operation import Operation
from cache.store.policies import HIDDEN

try:
    from opentelemetry import metrics, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "cache.cluster.telemetry needs one more library: pip install 'cachegrid[opentelemetry]'"
    ) from error

# Any: requests of several types, and the arguments of wrapped methods, in this whole module.

__all__ = ["instrument"]

INTERVAL: Final = 5.0
"""Seconds between two copies of the readings. Exporters run in threads, which must not read a live member."""

TRACED: Final = frozenset(
    {
        *("Get", "GetMany", "GetEntry", "GetNear", "TimeToLive", "ScanEntries", "FindEntries"),
        *("Set", "SetMany", "Modify", "Execute", "DeleteMany", "Pipelined", "InvalidateTags"),
        *("BeginLoad", "EndLoad", "AcquireLock", "ReleaseLock"),
        *("Replicate", "ReplicateEach", "ReplicateBundle"),
    }
)
"""The requests that get spans. Background tasks send the others, and inherit a context only by accident."""

OPERATIONS: Final = {"read": "get", "set": "set", "call_owner": "call", "to_members": "batch"}
"""The name of the operation for each method of `Router` that gets a span and a duration."""

HOST_OPERATIONS: Final = {Get: "get", Put: "set", Edits: "batch", Removals: "batch"}
"""The same on one host, by type. Any other operation on a key is a "call"."""

_W3C: Final = TraceContextTextMapPropagator()
_SCOPES: Final = count()
"""Numbers the instrumented members of this process, because their names may repeat."""


def instrument(
    node: Node | HostNode | ClusterClient,
    *,
    tracer_provider: trace.TracerProvider | None = None,
    meter_provider: metrics.MeterProvider | None = None,
) -> None:
    """Report the spans and the metrics of a member or a client, until it closes.

    Call it before the node starts, for example by `setup="cache.cluster.telemetry:instrument"`, or later
    on its event loop. A client must have started. The providers default to the global ones.

    Raises:
        ConfigError: the node is instrumented already.
        ClosedError: the client is not open.
    """
    tracer = trace.get_tracer("cachegrid", tracer_provider=tracer_provider)

    def new_meter(name: str, *, is_instrumented: bool) -> metrics.Meter:
        if is_instrumented:
            raise ConfigError(f"{node!r} is instrumented already; call instrument only once")
        # A provider keeps only the first callback of an instrument, so each member needs its own scope.
        scope = {"cache.member": name, "cache.scope": str(next(_SCOPES))}
        return metrics.get_meter("cachegrid", "", meter_provider, None, scope)

    if isinstance(node, HostNode):
        meter = new_meter(node.name, is_instrumented="run" in vars(node._host.backend))
        _HostSpans(tracer, meter, node._host, node.name).wrap()
        _HostReadings(meter, node.name, node._host)


class _HostSpans:
    """Makes the spans of the operations that this process applies to the store of its host."""

    def __init__(self, tracer: trace.Tracer, meter: metrics.Meter, host: Host, member: str) -> None:
        self._tracer = tracer
        self._backend = host.backend
        self._run_plainly = host.backend.run
        self._member = {"cache.member": member}
        self._durations = _durations(meter)

    def wrap(self) -> None:
        """Replace the method on this backend, and in the handles that have bound it."""
        self._backend.run = self._run  # type: ignore[method-assign]  # Only this backend pays.
        for handle in self._backend.tally.handles():
            if isinstance(handle, Handle) and handle._edit == self._run_plainly:
                handle._edit = self._run

    async def _run(self, operation: Operation[Any]) -> Any:
        map_name, key, _ = operation.at
        if not key or HIDDEN in map_name:
            return await self._run_plainly(operation)
        name, began = HOST_OPERATIONS.get(type(operation), "call"), self._backend.monotonic()
        attributes, span = {**self._member, "cache.operation": name}, None
        if trace.get_current_span().is_recording():
            named = {**self._member, "cache.map": map_name}
            span = self._tracer.start_span(f"cache.{name}", attributes=named)
        failure = None
        try:
            return await self._run_plainly(operation)
        except Exception as error:
            failure, attributes["error.type"] = error, type(error).__name__
            raise
        finally:
            self._durations.record(self._backend.monotonic() - began, attributes)
            if span is not None:
                _end(span, failure)


def _durations(meter: metrics.Meter) -> metrics.Histogram:
    return meter.create_histogram(
        "cache.operation.duration",
        "s",
        "Time that a caller waited for an operation, including retries.",
        explicit_bucket_boundaries_advisory=BOUNDS,
    )


def _end(span: trace.Span, error: BaseException | None) -> None:
    if error is not None:
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(trace.StatusCode.ERROR)
    span.end()


class _Readings:
    """Offers the latest copy of a member's readings to the threads of exporters."""

    def __init__(self, meter: metrics.Meter, member: str) -> None:
        self._member = {"cache.member": member}
        self._latest: dict[str, list[metrics.Observation]] = {}
        by_map = [(one.name, one.kind, one.meaning) for one in BY_MAP.values()]
        counters = [(name, "counter", meaning) for name, (meaning, _) in COUNTERS.items()]
        gauges = [
            (name, "gauge", meaning) for name, (meaning, _) in {**GAUGES, **HOST_GAUGES}.items()
        ]
        for name, kind, meaning in (*by_map, *counters, *gauges):
            callbacks = [partial(self._observe, name)]
            if kind == "gauge":
                meter.create_observable_gauge(f"cache.{name}", callbacks, description=meaning)
            else:
                meter.create_observable_counter(f"cache.{name}", callbacks, description=meaning)

    def _observe(
        self, name: str, options: metrics.CallbackOptions
    ) -> Iterable[metrics.Observation]:
        return self._latest.get(name, ())

    def _copy(self, report: MetricsReport) -> None:
        latest = {
            name: [metrics.Observation(value, self._member)]
            for name, value in (report["counters"] | report["gauges"]).items()
        }
        for field, one in BY_MAP.items():
            latest[one.name] = [
                metrics.Observation(counts[field], {**self._member, "cache.map": name})
                for name, counts in report["maps"].items()
            ]
        self._latest = latest


class _HostReadings(_Readings):
    """Reads the store of a host in the exporter's own thread, so that an idle process does no work."""

    def __init__(self, meter: metrics.Meter, member: str, host: Host) -> None:
        self._reports = Reports(host)
        self._now = host.backend.monotonic
        self._copy_at = -math.inf
        super().__init__(meter, member)

    def _observe(
        self, name: str, options: metrics.CallbackOptions
    ) -> Iterable[metrics.Observation]:
        if self._now() >= self._copy_at:
            self._latest, self._copy_at = {}, self._now() + INTERVAL
            with suppress(CacheError):  # The cache is closed, or its store cannot be read.
                self._copy(self._reports.readings())
        return super()._observe(name, options)
