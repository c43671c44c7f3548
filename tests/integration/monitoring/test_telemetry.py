"""OpenTelemetry, read with the SDK's in-memory exporters."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import cache
from cache.cluster import ClusterClient, ClusterConfig, Node, telemetry
from cache.cluster.net.greetings import Traced
from cache.cluster.net.messages import encode_message
from cache.errors import CacheError, ConfigError, WrongTypeError
from tests.integration.hosts.members import end_members
from tests.support.ports import host_address
from tests.support.waiting import eventually

# Any: data points of several types, in this whole module.


class Observed:
    """Members a and b, of which only the given ones are instrumented, and an instrumented client."""

    def __init__(self) -> None:
        self.spans, self.reader = InMemorySpanExporter(), InMemoryMetricReader()
        self.tracers, self.meters = TracerProvider(), MeterProvider([self.reader])
        self.tracers.add_span_processor(SimpleSpanProcessor(self.spans))
        self.stack = AsyncExitStack()

    def instrument(self, node: Node | ClusterClient) -> None:
        telemetry.instrument(node, tracer_provider=self.tracers, meter_provider=self.meters)

    async def start(self, *instrumented: str) -> None:
        self.nodes: list[Node] = []
        for name in "ab":
            peers = tuple(one.address for one in self.nodes)
            node = Node(ClusterConfig.local(name=name, peers=peers, partition_count=8))
            if name in instrumented:
                self.instrument(node)
            self.nodes.append(await self.stack.enter_async_context(node))

        async def is_settled() -> bool:
            return all(one.stats().settled and one.stats().owned == 4 for one in self.nodes)

        await eventually(is_settled, within=30, what="settled")
        self.client = await self.stack.enter_async_context(ClusterClient([node.address]))
        self.instrument(self.client)
        self.users = self.client.map("users")
        self.key = next(f"key{n}" for n in range(99) if self.users.owner_of(f"key{n}") == node.id)

    def trace(self) -> Any:
        return self.tracers.get_tracer("test").start_as_current_span("request")

    def path_to(self, name: str, member: str) -> list[str]:
        """Return "member name" of a span and its ancestors, from the root down."""
        spans = {one.context.span_id: one for one in self.spans.get_finished_spans() if one.context}
        (span,) = [one for one in spans.values() if label(one) == f"{member} {name}"]
        path = [label(span)]
        while span.parent is not None:
            span = spans[span.parent.span_id]
            path.insert(0, label(span))
        return path

    def points(self, name: str) -> dict[str, Any]:
        data = self.reader.get_metrics_data()
        scopes = data.resource_metrics[0].scope_metrics if data else []
        found: list[Any] = [one for scope in scopes for one in scope.metrics if one.name == name]
        return {p.attributes["cache.member"]: p for one in found for p in one.data.data_points}


def label(span: ReadableSpan) -> str:
    return f"{(span.attributes or {}).get('cache.member', 'app')} {span.name}"


@pytest.fixture
async def observed() -> AsyncIterator[Observed]:
    observed = Observed()
    async with observed.stack:
        yield observed


async def test_a_write_is_one_trace_from_the_caller_to_the_backup(observed: Observed) -> None:
    await observed.start("a", "b")
    await observed.users.set(observed.key, "outside a trace")
    assert not observed.spans.get_finished_spans()

    with observed.trace():
        await observed.users.set(observed.key, "private")

    assert [
        *("app request", "client cache.set", "client cache/Run"),
        *("b cache/Run", "b cache/Replicate", "a cache/Replicate"),
    ] == observed.path_to("cache/Replicate", "a")
    assert 2 == observed.points("cache.operation.duration")["client"].count
    (sent,) = [
        one for one in observed.spans.get_finished_spans() if label(one) == "client cache/Run"
    ]
    port = int(observed.nodes[1].address.rpartition(":")[2])
    assert ("127.0.0.1", port) == (
        sent.attributes["server.address"],
        sent.attributes["server.port"],
    )


async def test_an_error_is_marked_without_keys_or_values(observed: Observed) -> None:
    await observed.start("a", "b")

    with observed.trace():
        await observed.users.set(observed.key, "private")
        with pytest.raises(WrongTypeError):
            await observed.users.incr(observed.key)

    spans = observed.spans.get_finished_spans()
    assert "client cache.call" in [label(one) for one in spans if not one.status.is_ok]
    assert [] == [event for one in spans for event in one.events]  # They would quote the error.
    text = "".join(one.to_json() for one in spans)
    assert ("WrongTypeError" in text, observed.key in text, "private" in text) == (
        True,
        False,
        False,
    )


async def test_plain_members_serve_traced_calls_of_any_size(observed: Observed) -> None:
    await observed.start()

    with observed.trace():
        for value in ("small", "large" * 100_000):
            await observed.users.set(observed.key, value)
            assert [value] * 3 == await asyncio.gather(*map(observed.users.get, [observed.key] * 3))

    labels = [label(one) for one in observed.spans.get_finished_spans()]
    assert 6 == labels.count("client cache.get")
    assert {"app", "client"} == {one.split()[0] for one in labels}


async def test_a_bad_envelope_is_rejected(observed: Observed) -> None:
    await observed.start("b")

    for inner in (b"\xc1", encode_message(Traced("", b""))):
        with pytest.raises(CacheError, match=r"not a request|not served"):
            await observed.client.backend.request(
                observed.nodes[1].address, Traced("?", inner), timeout=9
            )


async def test_each_member_exports_its_readings_until_it_closes(
    observed: Observed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(telemetry, "INTERVAL", 0.05)
    await observed.start("a", "b")
    await observed.nodes[0].map("users").get("nobody")

    async def is_exported() -> bool:
        counts = {name: one.value for name, one in observed.points("cache.member.count").items()}
        misses = observed.points("cache.map.misses").get("a")
        return counts == {"a": 2, "b": 2} and misses is not None and misses.value > 0

    await eventually(is_exported, within=30, what="exported")
    misses = observed.points("cache.map.misses")["a"]
    assert (1, "users") == (misses.value, misses.attributes["cache.map"])
    with pytest.raises(ConfigError, match="already"):
        observed.instrument(observed.nodes[0])
    await observed.nodes[1].close()
    assert ["a"] == list(observed.points("cache.member.count"))


async def test_a_member_exports_its_readings_after_another_of_the_same_name(
    observed: Observed,
) -> None:
    async def is_exported() -> bool:
        return "a" in observed.points("cache.member.count")

    for _ in range(2):
        node = Node(ClusterConfig.local(name="a", partition_count=8))
        observed.instrument(node)
        async with node:
            await eventually(is_exported, within=30, what="exported")


async def test_a_pipeline_is_traced(observed: Observed) -> None:
    await observed.start("a", "b")

    with observed.trace():
        async with observed.users.pipeline() as batch:
            counts = [batch.incr(number % 5) for number in range(10)]

    assert [1] * 5 + [2] * 5 == [one.result() for one in counts]
    assert "client cache.call" in map(label, observed.spans.get_finished_spans())


@pytest.mark.processes
async def test_a_worker_has_spans_and_the_readings_of_its_member(
    observed: Observed, tmp_path: Path
) -> None:
    address = host_address(tmp_path)
    options = f"peers={address}&advertise={address}&secret=a-long-secret&partition_count=16"
    try:
        async with cache.open(f"cluster://siblings/shop?directory={tmp_path}&{options}") as shop:
            observed.instrument(shop.node)
            with observed.trace():
                await shop.set("tea", 80)
            entries = await asyncio.to_thread(observed.points, "cache.map.entries")

            assert {shop.node.name: 1} == {name: one.value for name, one in entries.items()}
    finally:
        end_members(tmp_path)

    path = ["app request", "worker cache.set", "worker cache/Run"]
    assert path == observed.path_to("cache/Run", "worker")
