"""OpenTelemetry for a member, a worker or a client: spans that follow a call across members, and readings.

The package never imports this module. `instrument` wraps the methods of one backend, so other nodes pay
nothing. Spans name maps and members, never keys, values or the text of an error.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import count
from typing import Any, Final

from cache.cluster.client.backend import ClusterBackend
from cache.cluster.client.client import ClusterClient
from cache.cluster.client.connections import Connections, PlainLines, Requests, checked
from cache.cluster.client.router import is_narrowed
from cache.cluster.hosting.member_part import MemberPart
from cache.cluster.hosting.services import Services
from cache.cluster.ids import Address, parse_address
from cache.cluster.monitoring.histogram import BOUNDS
from cache.cluster.monitoring.readings import BY_FUNCTION, BY_MAP, COUNTERS, GAUGES
from cache.cluster.monitoring.status import Readings
from cache.cluster.net.callbacks import Postponed, Receiver, after
from cache.cluster.net.greetings import Traced
from cache.cluster.net.messages import Reply, Request, encode_message
from cache.cluster.net.rpc import Handler, Peer
from cache.cluster.node import Node
from cache.cluster.replication.call_messages import Read, RunOperations
from cache.cluster.replication.messages import Replicate
from cache.errors import CacheError, CodecError, ConfigError
from cache.features.backend import Backend
from cache.features.entries.operations import Edits, Get, Put, Removals
from cache.features.handle import Handle
from cache.store.operation import Operation
from cache.store.policies import HIDDEN

try:
    from opentelemetry import metrics, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "cache.cluster.telemetry needs one more library: pip install 'cachegrid[opentelemetry]'"
    ) from error

# Any: the arguments and the results of wrapped methods, in this whole module.

__all__ = ["instrument"]

INTERVAL: Final = 5.0
"""Seconds between two copies of the readings."""

TRACED: Final = (Read, RunOperations, Replicate)
"""The requests that get spans. Background tasks send the others, and inherit a context only by accident."""

TRACED_BYTES_MAX: Final = 64 << 10
"""A larger request stays plain, so that it cannot outgrow a limit."""

OPERATIONS: Final[dict[object, str]] = {Get: "get", Put: "set", Edits: "batch", Removals: "batch"}
"""The names of operations in spans. Any other operation on a key is a "call"."""

_W3C: Final = TraceContextTextMapPropagator()
_SCOPES: Final = count()
"""Numbers the instrumented members of this process, because their names may repeat."""
_is_timed: Final = ContextVar("is_timed", default=False)
"""Whether a wrapped method is running, because they call each other."""


def instrument(
    node: Node | ClusterClient,
    *,
    tracer_provider: trace.TracerProvider | None = None,
    meter_provider: metrics.MeterProvider | None = None,
) -> None:
    """Report the spans and the metrics of a member, a worker or a client, until it closes.

    Call it before the node starts, for example by `setup="cache.cluster.telemetry:instrument"`, or later
    on its event loop. The providers default to the global ones.

    Raises:
        ConfigError: the node is instrumented already.
    """
    tracer = trace.get_tracer("cachegrid", tracer_provider=tracer_provider)

    def attach(backend: Backend, name: str) -> tuple[_Spans, metrics.Meter]:
        if "run" in vars(backend):
            raise ConfigError(f"{node!r} is instrumented already; call instrument only once")
        # A provider keeps only the first callback of an instrument, so each member needs its own scope.
        scope = {"cache.member": name, "cache.scope": str(next(_SCOPES))}
        meter = metrics.get_meter("cachegrid", "", meter_provider, None, scope)
        spans = _Spans(tracer, meter, backend, name)
        spans.wrap_operations()
        return spans, meter

    def attach_member(services: Services) -> None:
        spans, meter = attach(services.backend, services.membership.local().name)
        spans.wrap_endpoint(services)
        following = _Instruments(meter).follow(services.monitoring.readings)
        services.context.scope.spawn(following, name="telemetry")

    if isinstance(node, ClusterClient):
        attach(node.backend, "client")[0].wrap_lines(node.backend)
    elif isinstance(part := node._part, MemberPart):
        part.with_services(attach_member)
    else:
        backend = part.maps.backend
        spans, meter = attach(backend, node.name if node.config.is_one_host else "worker")
        if isinstance(backend, ClusterBackend):
            spans.wrap_lines(backend)
        _Instruments(meter, partial(node.inspect, "metrics"))


class _Spans:
    """Makes the spans of one backend, inside traces that the application has begun."""

    def __init__(
        self, tracer: trace.Tracer, meter: metrics.Meter, backend: Backend, member: str
    ) -> None:
        self._tracer = tracer
        self._backend = backend
        self._member = {"cache.member": member}
        self._durations = meter.create_histogram(
            "cache.operation.duration",
            "s",
            "Time that a caller waited for an operation, including retries.",
            explicit_bucket_boundaries_advisory=BOUNDS,
        )

    def wrap_operations(self) -> None:
        """Replace the methods on the backend, and in the handles that have bound one."""
        backend = self._backend
        run, run_all, fetch = backend.run, backend.run_all, backend.fetch
        wrapped = {
            "run": lambda one: self._timed(
                OPERATIONS.get(type(one), "call"), _map_of([one]), run, one
            ),
            "run_all": lambda some: self._timed("batch", _map_of(some), run_all, some),
        }
        if isinstance(backend, ClusterBackend):  # On one host, it never waits.
            wrapped["fetch"] = lambda name, keys, *reader: self._timed(
                "get" if len(keys) == 1 else "batch", name, fetch, name, keys, *reader
            )
        for name, method in wrapped.items():
            setattr(backend, name, method)
        for handle in backend.tally.handles():
            if isinstance(handle, Handle) and handle.edit == run:
                handle.edit = backend.run

    async def _timed(
        self,
        name: str,
        map_name: str | None,
        method: Callable[..., Awaitable[Any]],
        *arguments: Any,
    ) -> Any:
        if map_name is None or _is_timed.get():
            return await method(*arguments)
        attributes, began = {**self._member, "cache.operation": name}, self._backend.monotonic()
        _is_timed.set(True)
        try:
            if not trace.get_current_span().is_recording():
                return await method(*arguments)
            named = {**self._member, "cache.map": map_name}
            span = self._tracer.start_span(f"cache.{name}", attributes=named)
            with _inside(span):
                result = await method(*arguments)
            span.end()
        except Exception as error:
            attributes["error.type"] = type(error).__name__
            raise
        else:
            return result
        finally:
            _is_timed.set(False)
            self._durations.record(self._backend.monotonic() - began, attributes)

    # -- requests ------------------------------------------------------------------------------

    def wrap_endpoint(self, services: Services) -> None:
        """Trace the requests that a member sends and serves."""
        rpc = services.context.rpc
        send = rpc.send

        def traced(
            to: Address,
            request: Request,
            timeout: float,
            outcome: asyncio.Future[Reply] | Receiver,
            **options: Any,
        ) -> None:
            span, request = self._send(to, request)
            if span is not None and isinstance(outcome, Receiver):
                outcome = Receiver(partial(_end_before, span, outcome.set_result))
            elif span is not None:
                _end_with(span, outcome)
            send(to, request, timeout, outcome, **options)

        rpc.send = traced  # type: ignore[method-assign]  # Only this endpoint pays.
        rpc.serve_traced = self._serve

    def wrap_lines(self, backend: ClusterBackend) -> None:
        """Trace the requests of a process that is no member, under both drivers."""
        lines = backend.lines

        async def traced() -> Connections:
            plain = await lines()
            return (
                _TracedLines(plain, self._send)
                if trace.get_current_span().is_recording()
                else plain
            )

        backend.lines = traced  # type: ignore[method-assign]  # Only this backend pays.

    def _send(self, to: Address, request: Request) -> tuple[trace.Span | None, Request]:
        """Return the span of a request, if it gets one, and what to send in its place."""
        if type(request) not in TRACED or not trace.get_current_span().is_recording():
            return None, request
        span, carrier = self._start(request, trace.SpanKind.CLIENT), dict[str, str]()
        host, port = parse_address(to)
        span.set_attributes({"server.address": host, "server.port": port})
        _W3C.inject(carrier, trace.set_span_in_context(span))
        with suppress(CodecError):  # The connection reports this.
            if len(body := encode_message(request)) < TRACED_BYTES_MAX and carrier:
                return span, Traced(carrier["traceparent"], body)
        return span, request

    def _serve(self, parent: str, handler: Handler, request: Request, peer: Peer) -> Any:
        if type(request) not in TRACED:
            return handler(request, peer)
        span = self._start(request, trace.SpanKind.SERVER, _W3C.extract({"traceparent": parent}))
        with _inside(span):
            response = handler(request, peer)
        if isinstance(response, Postponed):
            return after(response, span.end)
        _end_with(span, response)
        return response

    def _start(self, request: Request, kind: trace.SpanKind, parent: Any = None) -> trace.Span:
        name = "Run" if type(request) is RunOperations else type(request).__name__
        return self._tracer.start_span(f"cache/{name}", parent, kind, self._member)


class _TracedLines(PlainLines):
    """`Connections` for one traced call."""

    def __init__(
        self,
        lines: Connections,
        send: Callable[[Address, Request], tuple[trace.Span | None, Request]],
    ) -> None:
        self._lines = lines
        self._send = send

    async def call(self, address: Address, request: Request, timeout: float) -> Any:
        return (await self.exchange([(address, request)], timeout))[0]

    async def exchange(self, requests: Requests, timeout: float, **options: Any) -> Sequence[Any]:
        sent = [(address, *self._send(address, request)) for address, request in requests]
        replies: Sequence[Any] = [None] * len(sent)
        try:
            replies = await self._lines.exchange(
                [(to, one) for to, _, one in sent], timeout, **options
            )
            pairs = zip(requests, replies, strict=True)
            return [reply and checked(request, reply) for (_, request), reply in pairs]
        finally:
            for (_, span, _), reply in zip(sent, replies, strict=True):
                if span is not None:
                    _end(span, reply if isinstance(reply, CacheError) else None)


def _map_of(operations: Sequence[Operation[Any]]) -> str | None:
    """Return the map of operations on keys, or None for those that get no span."""
    if not operations or is_narrowed(at := operations[0].at):
        return None
    return at[0] if at[1] and HIDDEN not in at[0] else None


@contextmanager
def _inside(span: trace.Span) -> Iterator[None]:
    """Make a span the current one, and end it at an exception."""
    try:
        with trace.use_span(span, record_exception=False, set_status_on_exception=False):
            yield
    except BaseException as error:
        _end(span, error)
        raise


def _end_with(span: trace.Span, response: object) -> None:
    if isinstance(response, asyncio.Future):
        response.add_done_callback(
            lambda done: _end(
                span, asyncio.CancelledError() if done.cancelled() else done.exception()
            )
        )
    else:
        span.end()


def _end_before(
    span: trace.Span, receive: Callable[[Reply | CacheError], None], outcome: Reply | CacheError
) -> None:
    _end(span, outcome if isinstance(outcome, CacheError) else None)
    receive(outcome)


def _end(span: trace.Span, error: BaseException | None) -> None:
    if error is not None:
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(trace.StatusCode.ERROR)
    span.end()


class _Instruments:
    """Offers a recent copy of the readings to the threads of exporters.

    Args:
        read: returns the readings in any thread. A member has `follow` instead, because it needs its loop.
    """

    def __init__(self, meter: metrics.Meter, read: Callable[[], Readings] | None = None) -> None:
        self._read = read
        self._read_at = -math.inf
        self._latest: dict[str, list[metrics.Observation]] = {}
        by_map = [one[:3] for one in (*BY_MAP.values(), *BY_FUNCTION.values())]
        counters = [(name, "counter", meaning) for name, (meaning, _) in COUNTERS.items()]
        gauges = [(name, "gauge", meaning) for name, (meaning, _) in GAUGES.items()]
        for name, kind, meaning in (*by_map, *counters, *gauges):
            callbacks = [partial(self._observe, name)]
            if kind == "gauge":
                meter.create_observable_gauge(f"cache.{name}", callbacks, description=meaning)
            else:
                meter.create_observable_counter(f"cache.{name}", callbacks, description=meaning)

    def _observe(
        self, name: str, options: metrics.CallbackOptions
    ) -> Iterable[metrics.Observation]:
        if self._read is not None and time.monotonic() >= self._read_at + INTERVAL:
            self._copy(self._read)
            self._read_at = time.monotonic()
        return self._latest.get(name, ())

    async def follow(self, read: Callable[[], Readings]) -> None:
        """Copy the readings until the node closes."""
        try:
            while True:
                self._copy(read)
                await asyncio.sleep(INTERVAL)
        finally:
            self._latest = {}

    def _copy(self, read: Callable[[], Readings]) -> None:
        try:
            report = read()
        except CacheError:  # The cache is closed, or its store cannot be read.
            self._latest = {}
            return
        member = {"cache.member": report["name"]}
        latest = {
            name: [metrics.Observation(value, member)]
            for name, value in (report["counters"] | report["gauges"]).items()
        }
        for field, one in BY_MAP.items():
            latest[one.name] = [
                metrics.Observation(counts[field], {**member, "cache.map": name})
                for name, counts in report["maps"].items()
            ]
        for counted, one in BY_FUNCTION.items():
            latest[one.name] = [
                metrics.Observation(
                    own[counted], {**member, "cache.map": own["map"], "cache.function": own["name"]}
                )
                for own in report["functions"]
            ]
        self._latest = latest
