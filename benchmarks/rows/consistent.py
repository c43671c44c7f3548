"""A consistent map and jobs on three hosts, beside three etcd members. Both flush their logs.

Our caller is a worker of the first host, whichever member leads. etcd's caller talks to its leader, over
gRPC with messages that are encoded by hand, which is its cheapest client in Python.
"""

# ruff: noqa: D102

from __future__ import annotations

import http.client
from contextlib import closing
from functools import partial
from typing import Any

import cache
from benchmarks import inputs
from benchmarks.row import Case, Row, free_port, until
from benchmarks.rows import jobs
from benchmarks.rows.hosts import worker_url
from benchmarks.trials import AsyncCalls, Calls, wait


def ours(case: Case) -> Any:
    async def open_map() -> Any:
        await store.get("the first call connects")
        return store.node.consistent.map(case.disk.name)

    store = cache.open(worker_url(case, is_on_disk=True))
    return wait(open_map())


def etcd_leader(case: Case) -> int:
    ports = {name: (free_port(), f"http://127.0.0.1:{free_port()}") for name in "abc"}
    cluster = ",".join(f"{name}={peer}" for name, (_, peer) in ports.items())
    for name, (port, peer) in ports.items():
        client = f"http://127.0.0.1:{port}"
        case.serve(
            port,
            *("etcd", "--name", name, "--data-dir", case.disk / name, "--initial-cluster", cluster),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        )

    def leads(port: int) -> bool:
        with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", "/metrics")
            return b"\netcd_server_is_leader 1" in connection.getresponse().read()

    return until(lambda: next((port for port, _ in ports.values() if leads(port)), 0), pause=0.1)


class Etcd:
    """`Put` and `Range` of etcdserverpb. One call at a time is faster without asyncio."""

    def __init__(self, case: Case, *, is_async: bool) -> None:
        import grpc

        async def connect() -> Any:
            return (grpc.aio if is_async else grpc).insecure_channel(address)

        address = f"127.0.0.1:{case.shared(etcd_leader)}"
        self._channel, self._size = wait(connect()), case.size
        self._put = self._channel.unary_unary("/etcdserverpb.KV/Put")
        self._range = self._channel.unary_unary(
            "/etcdserverpb.KV/Range",
            response_deserializer=lambda reply: reply[-2 - self._size : -2],  # Before the count.
        )

    def set(self, key: str, value: bytes) -> Any:
        return self._put(_field(1, key.encode()) + _field(2, value))

    def get(self, key: str) -> Any:
        return self._range(_field(1, key.encode()))


def _field(number: int, data: bytes) -> bytes:
    """Encode a protobuf field of under 16 KiB."""
    return bytes((number << 3 | 2, len(data) & 127 | 128, len(data) >> 7)) + data


def use(store: Any, case: Case, *, writes: bool, in_flight: int) -> Calls:
    keys = inputs.keys(case.random, 1000 if writes else 20)
    entries = {key: case.random.randbytes(case.size) for key in keys}
    for key in () if writes else keys:
        wait(store.set(key, entries[key]))

    async def is_stored(key: str, _: object) -> bool:
        return await store.get(key) == entries[key]

    is_blocking = isinstance(store, Etcd) and in_flight == 1
    kind = Calls if is_blocking else partial(AsyncCalls, in_flight=in_flight)
    if not writes:
        return kind(store.get, keys, lambda key, value: value == entries[key])
    check = (lambda key, _: store.get(key) == entries[key]) if is_blocking else is_stored
    return kind(lambda key: store.set(key, entries[key]), keys, check)


def our_submit(case: Case) -> Calls:
    submit = jobs.ours(case, workers=0, url_of=partial(worker_url, is_on_disk=True))
    return jobs.submit_one(submit, case)


ROWS = [
    Row(
        f"consistent map: {feature}",
        "async worker",
        (100, 1000),
        "bytes",
        ours=ours,
        peers={"etcd": partial(Etcd, is_async=in_flight > 1)},
        work=partial(use, writes=writes, in_flight=in_flight),
        hosts=3,
        goal=1,
        seconds=0.12,
    )
    for feature, writes, in_flight in [
        ("`get`", False, 1),
        ("`set`", True, 1),
        ("`set`, 64 at once", True, 64),
    ]
]
ROWS += [
    Row(
        "jobs: `submit`",
        "worker",
        (100, 1000),
        "bytes",
        ours=our_submit,
        peers={
            "a put of etcd": lambda case: use(
                Etcd(case, is_async=False), case, writes=True, in_flight=1
            )
        },
        hosts=3,
        goal=1,
        seconds=0.12,
    )
]
