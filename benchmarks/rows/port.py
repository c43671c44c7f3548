"""The Redis port of a host and of a member beside redis-server, under redis-benchmark with 50 connections."""

from __future__ import annotations

import csv
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import redis

from benchmarks import stores
from benchmarks.row import COMMAND, Case, Row, free_port, output
from benchmarks.rows.jobs import WORKERS, batches, in_turn, start_workers, with_celery
from benchmarks.trials import Round, Trial, require

CONNECTIONS = 50
KEYS = [f"key:{number:012}" for number in range(1000)]
"""The keys that redis-benchmark draws."""


def host(case: Case) -> int:
    port = free_port()
    url = f"cluster://siblings/port?directory={case.memory}&resp_bind=127.0.0.1:{port}"
    return case.serve(port, *COMMAND, "node", "--url", f"{url}&resp_password=none")


def node(case: Case) -> int:
    port = free_port()
    options = ("--bind", "127.0.0.1:0", "--resp-bind", f"127.0.0.1:{port}")
    return case.serve(port, *COMMAND, "node", *options, "--resp-password", "none")


class Load(Trial):
    """Runs of redis-benchmark, which fails at an error reply. Each has as many calls as should fit."""

    def __init__(self, port: int, case: Case, *, command: str, pipeline: int) -> None:
        self._client, self._value = redis.Redis(port=port), case.random.randbytes(case.size)
        self._client.mset(dict.fromkeys(KEYS, self._value))
        self._is_read, self._step, self._rate = command == "GET", CONNECTIONS * pipeline, 0.0
        self._options = ("-h", "127.0.0.1", "-p", port, "-c", CONNECTIONS, "-P", pipeline, "--csv")
        self._options += ("-t", command, "-r", len(KEYS), "-d", case.size)

    def run(self, seconds: float, *, is_first: bool) -> Round:  # noqa: D102
        calls = self._step * int(max(4000, seconds * self._rate) / self._step)
        lines = output("redis-benchmark", *self._options, "-n", calls).splitlines()
        (figures,) = csv.DictReader(lines[-2:])
        self._rate, values = float(figures["rps"]), set(self._client.mget(KEYS))
        require((values == {self._value}) == self._is_read, "the keys", values)
        require(set(map(len, values)) == {len(self._value)}, "the keys", values)
        return Round(calls, 0, calls / self._rate, [float(figures["p99_latency_ms"]) / 1000])


def with_rq(case: Case, *, server: Callable[[Case], int]) -> Callable[[Any], Any]:
    """Its worker does not fork for each job, which would hide the server's share."""
    import rq

    client = redis.Redis(port=case.shared(server))
    client.flushdb()

    def serve(ready: Callable[[], object]) -> None:
        ready()
        rq.SimpleWorker(["default"], connection=client).work(logging_level="ERROR")

    start_workers(serve, WORKERS)
    return partial(rq.Queue(connection=client).enqueue, append, str(case.memory / "done"))


def append(path: str, _: bytes) -> None:
    with Path(path).open("ab", buffering=0) as file:
        file.write(b".")


def celery_on(case: Case, *, server: Callable[[Case], int]) -> Callable[[Any], Any]:
    return with_celery(case, port=case.shared(server))


ROWS = [
    Row(
        f"`{command}`{label}",
        interface,
        (100, 1000),
        "bytes",
        ours=lambda case, server=server: case.shared(server),
        peers={"redis-server": lambda case: case.shared(stores.redis_server)},
        work=partial(Load, command=command, pipeline=pipeline),
        goal=goal,
        seconds=0.15,
        rounds=3,
    )
    for interface, server in [("Redis port", host), ("Redis port of a member", node)]
    for label, pipeline, goals in [("", 1, (0.5, 0.35)), (", 16 in a pipeline", 16, (0.2, 0.15))]
    for command, goal in zip(("GET", "SET"), goals, strict=True)
] + [
    Row(
        f"jobs of {name}",
        "Redis port",
        (30, 300),
        "tasks",
        ours=batches(in_turn, side, server=host),
        peers={"redis-server": batches(in_turn, side, server=stores.redis_server)},
        goal=0.8,
        seconds=0.1,
        rounds=3,
    )
    for name, side in [("rq", with_rq), ("Celery", celery_on)]
]
