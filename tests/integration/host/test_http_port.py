"""Probes, metrics, telemetry and the dashboard on the store of one host."""

import asyncio
import json
import re
import subprocess
import sys

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import cache
from cache.cluster.telemetry import instrument
from tests.integration.monitoring.test_dashboard import command
from tests.support.browser import browser, needs_chromium
from tests.support.http_client import fetch, free_address
from tests.support.waiting import eventually

FORKING = """
import os, sys, cache
shop = cache.SyncCache(sys.argv[1])
shop.set("tea", 1)
for _ in range(10):
    shop.get("tea")
child = os.fork()
shop.get("milk")
shop.close()
if child:
    os.waitpid(child, 0)
"""


async def scrape(address, **headers):
    text = (await fetch(address, "/metrics", **headers)).text
    lines = re.findall(r'^cache_(\w+)\{(?:map="(\w+)",)?member="[^"]*"\} (.*)$', text, re.MULTILINE)
    return {f"{name} {of}".strip(): float(value) for name, of, value in lines}


async def test_metrics_count_each_call_of_each_process_once(url):
    """That includes a forked child, which inherits counts, and a handle that is dropped at once."""
    address = free_address()
    async with cache.open(f"{url}&http_bind={address}") as shop:
        await shop.node.map("users").get("ada")
        await asyncio.to_thread(subprocess.run, [sys.executable, "-c", FORKING, url], check=True)

        async def has_all():
            return "map_misses_total users" in await scrape(address)

        await eventually(has_all, within=10, what="the counts of an idle worker")
        readings = await scrape(address)

    counts = [readings[f"map_{name}_total shop"] for name in ("hits", "misses", "sets")]
    assert ([10, 2, 1], 1) == (counts, readings["map_misses_total users"])
    assert (1, 1) == (readings["map_entries shop"], readings["host_processes"])


async def test_the_port_outlives_a_worker_and_the_counts_go_on(url):
    address = free_address()
    first, second = (cache.open(f"{url}&http_bind={address}") for _ in range(2))
    async with first, second:
        await first.get("tea")
        await first.close()

        assert address == second.node.http_address
        assert 1 == (await scrape(address))["map_misses_total shop"]


async def test_metrics_count_evictions_and_expiries(url):
    address = free_address()
    async with cache.open(f"{url}&http_bind={address}&limits.memory_bytes_max=1MiB") as shop:
        await shop.set_many(dict.fromkeys(range(2000), b"x" * 1000))
        await shop.set("tea", 1, ttl=0.01)

        async def has_expired():
            return 1 == (await scrape(address))["replication_expired_total"]

        await eventually(has_expired, within=10, what="the expiry")
        readings = await scrape(address)

    assert 2000 == readings["map_evictions_total shop"] + readings["map_entries shop"]
    assert 1 << 20 == readings["host_memory_limit_bytes"]


async def test_a_token_guards_the_data_but_not_the_probes(url):
    address = free_address()
    async with cache.open(url, http_bind=address, http_token="a-long-token"):
        paths = ("/livez", "/readyz", "/metrics", "/api/overview")
        statuses = [(await fetch(address, path)).status for path in paths]
        answer = await fetch(address, "/api/overview", Authorization="Bearer a-long-token")

    assert ([200, 200, 401, 401], []) == (statuses, json.loads(answer.text)["problems"])


@needs_chromium
async def test_the_page_shows_a_host_and_warns_of_nothing(url, folder):
    async with cache.open(url) as shop:
        await shop.set_many({f"s:{n}": "x" * 400 for n in range(2000)})
    async with command("--app", "shop", "--directory", str(folder)) as address, browser() as page:
        await page.open(address)
        await page.shows("#ask", "The application has stopped.", "No process")
        async with cache.open(url) as shop:
            await shop.get("s:1")
            await page.shows("#ask", "Yes.", "1 process")
            await page.shows("#maps", "shop", "2,000")
            await page.submit("#find input", "s:1")
            await page.shows("#found", "s:1", "never expires")
            await page.photograph("host")
            assert not re.search("cop(y|ies)|partition|alone", await page.text("body"))

        await page.click("nav a[href='runs.html']")
        await page.shows("#ask", "Is work being done?")


async def test_the_dashboard_lets_the_workers_move_their_store(url, folder, tmp_path):
    async with cache.open(f"{url}&data_dir={tmp_path / 'old'}") as shop:
        await shop.set("tea", 1)
    async with command("--app", "shop", "--directory", str(folder)) as printed:
        address, token = re.fullmatch(r"http://(.*)/#token=(.*)", printed).groups()
        async with cache.open(f"{url}&data_dir={tmp_path / 'new'}") as shop:
            await shop.set_many({"milk": 1, "rum": 2})

            readings = await scrape(address, Authorization=f"Bearer {token}")

    assert 2 == readings["map_entries shop"]


async def test_telemetry_has_the_spans_and_the_readings_of_a_host(url):
    spans, reader, tracers = InMemorySpanExporter(), InMemoryMetricReader(), TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(spans))
    async with cache.open(url) as shop:
        instrument(shop.node, tracer_provider=tracers, meter_provider=MeterProvider([reader]))
        await shop.set("untraced", 1)
        with tracers.get_tracer("shop").start_as_current_span("checkout"):
            await shop.set("tea", 1)
            await shop.incr("tea")
            await shop.set_many({"milk": 1})
        (scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics

    points = {one.name: one.data.data_points for one in scope.metrics}
    names = [span.name for span in spans.get_finished_spans()]
    assert ["cache.set", "cache.call", "cache.batch", "checkout"] == names
    assert [3] == [one.value for one in points["cache.map.entries"]]
    assert 4 == sum(one.count for one in points["cache.operation.duration"])


async def test_without_a_configured_token_the_data_needs_the_one_that_the_command_prints(url):
    address = free_address()
    printed = await asyncio.to_thread(
        subprocess.check_output, [sys.executable, "-m", "cache", "token"], text=True
    )
    async with cache.open(f"{url}&http_bind={address}"):
        paths = ("/livez", "/readyz", "/", "/metrics", "/api/overview", "/api/keys")
        statuses = [(await fetch(address, path)).status for path in paths]
        wrong = await fetch(address, "/api/overview", Authorization="Bearer another")
        right = await fetch(address, "/api/overview", Authorization=f"Bearer {printed.strip()}")

    assert [200, 200, 200, 200, 401, 401] == statuses
    assert (401, True, 200) == (wrong.status, "`cache token`" in wrong.text, right.status)
