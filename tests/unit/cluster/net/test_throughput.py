"""A link is busy while it delivers data. Bytes in the sender's buffers do not count."""

from __future__ import annotations

import asyncio
import socket
import sys

import pytest

from cache.cluster.net.throughput import BUSY_BANDWIDTH, BUSY_SECONDS, Throughput, Traffic
from cache.cluster.net.transport import unacknowledged_bytes


@pytest.mark.parametrize(("share", "is_busy"), [(0.9, False), (1.1, True)])
def test_a_link_is_busy_from_a_certain_bandwidth(share: float, *, is_busy: bool) -> None:
    throughput = Throughput(0.0)

    for second in range(1, 10):
        throughput.measure(second, Traffic(0, int(second * share * BUSY_BANDWIDTH), 2**30))

    assert is_busy == (throughput.busy_until > 9)


def test_a_fast_link_stays_busy_only_briefly_after_its_last_data() -> None:
    throughput = Throughput(0.0)

    throughput.measure(1.0, Traffic(100 * BUSY_BANDWIDTH, 0, 0))

    assert 1.0 + BUSY_SECONDS == throughput.busy_until


def test_a_link_is_not_busy_while_a_frozen_peer_takes_each_write_at_once() -> None:
    throughput = Throughput(0.0)

    for second in range(1, 5):
        throughput.measure(second, Traffic(0, second * 2 * BUSY_BANDWIDTH, 0))

    assert throughput.busy_until < 4


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a socket's queue")
async def test_the_system_reports_bytes_that_the_peer_has_not_taken() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connect = asyncio.get_running_loop().create_connection
        stream, _ = await connect(asyncio.Protocol, *listener.getsockname())
        before = unacknowledged_bytes(stream)

        stream.write(bytes(2**25))

        assert 0 == before < unacknowledged_bytes(stream)
        stream.abort()
        await asyncio.sleep(0)
