"""The catalogue of readings against the code, `/metrics`, the Grafana dashboard and the documented alerts."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Final

import pytest

from cache.cluster import ClusterConfig, Node
from cache.cluster.membership.packets import Drop
from cache.cluster.monitoring.readings import (
    BY_FUNCTION,
    BY_MAP,
    BY_TASK,
    COUNTERS,
    DURATIONS,
    GAUGES,
    describe,
)

ROOT: Final = Path(__file__).resolve().parents[3]
PAGE: Final = ROOT / "docs" / "monitoring.md"
PLAIN: Final = sorted(
    [*(describe(one, "counter") for one in COUNTERS), *(describe(one, "gauge") for one in GAUGES)]
)
ALL: Final = [*BY_MAP.values(), *BY_FUNCTION.values(), DURATIONS, *PLAIN]
TOTALS: Final = (
    *("member.events_dropped", "replication.evicted", "replication.expired"),
    *("repair.keys_sent", "router.retries"),
)
"""The counters that their services keep themselves."""


@pytest.fixture
async def scraped() -> str:
    config = ClusterConfig.local(
        partition_count=8, http_bind="127.0.0.1:0", resp_bind="127.0.0.1:0"
    )
    async with Node(config) as node:
        await node.map("users").set("ada", 1)
        await node.map("users").cached(key="price")(lambda: 1)()
        return await node.observer().metrics()


def test_no_gauge_is_a_running_total() -> None:
    assert [] == [name for name, (meaning, _) in GAUGES.items() if " so far" in meaning]


def test_the_catalogue_has_exactly_the_counters_of_the_code() -> None:
    """The source is searched, because many counters exist only after a rare event."""
    found = (one for name in ("cluster", "ports") for one in (ROOT / "cache" / name).rglob("*.py"))
    files = [one for one in found if one.parent.name != "client"]
    source = "".join(one.read_text() for one in files)

    named = re.findall(r'(?:\.counter\(|Noted\(|counts\[)\s*"(\w+\.[\w.]+)"', source)
    computed = re.findall(r'metrics\.counter\(\s*([^"\s][^)]*)\)', source)

    assert {'f"packets.dropped.{packet.value}"', "event"} == set(computed)
    assert {*named, *TOTALS, *(f"packets.dropped.{one.value}" for one in Drop)} == set(COUNTERS)


@pytest.mark.slow
def test_a_member_serves_exactly_the_catalogue_with_its_texts(scraped: str) -> None:
    served = re.findall(r"# HELP (\w+) (.*)\n# TYPE \1 (\w+)", scraped)

    assert sorted((one.prometheus_name, one.help, one.kind) for one in ALL) == served
    assert all(one.meaning.endswith(".") and one.advice.endswith(".") for one in ALL)


@pytest.mark.slow
def test_grafana_asks_for_series_and_labels_that_a_member_serves(scraped: str) -> None:
    served = {
        name: {"job", *re.findall(r'(\w+)="', labels)}  # Prometheus adds the job.
        for name, labels in re.findall(r"^(\w+)\{(.*)\} ", scraped, re.MULTILINE)
    }
    board = json.loads((ROOT / "examples/grafana/dashboard.json").read_text())
    targets = [one for panel in board["panels"] for one in panel["targets"]]
    queries = [f"{one['expr']} {one['legendFormat']}" for one in targets]
    queries += [one["query"] for one in board["templating"]["list"] if one["type"] == "query"]

    for query in queries:
        names = re.findall(r"cache_\w+", query)
        labels = re.findall(r"(\w+)=~|\{\{(\w+)\}\}|by \(([\w, ]+)\)|, (\w+)\)$", query)
        used = set(re.findall(r"\w+", " ".join(map(" ".join, labels))))
        assert names, query
        for name in names:
            assert used <= served[name], query
            is_rated = f"rate({name}" in query or f"increase({name}" in query
            assert name.endswith(("_total", "_bucket")) == is_rated, query


def test_the_documented_alerts_name_readings_that_exist() -> None:
    names = {one.prometheus_name for one in (*ALL, *BY_TASK.values())}

    assert set() < set(re.findall(r"`(cache_\w+)`", PAGE.read_text())) <= names
