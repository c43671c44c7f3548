"""Planted mutations of large values, which are sent out of band and received in place."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    assign,
    condition,
    drop,
    instead,
    never,
    skip,
)

FRAME_TESTS: Final = "tests/unit/cluster/wire/test_frames.py"
DETACHED_TESTS: Final = "tests/unit/cluster/wire/test_detached.py"
TESTS: Final = "tests/unit/cluster/transport/test_large_values.py"
READS_TESTS: Final = "tests/unit/cluster/routing/test_reads.py"

LARGE_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "large: Python 3.13.0 does not pause a writer of large values",
        "write_apart",
        skip("set_write_buffer_limits"),
        TESTS,
    ),
    Mutation(
        "large: memory for whatever a header announces",
        "Body.__init__",
        assign("room ROOM_FIRST", "size"),
        FRAME_TESTS,
    ),
    Mutation(
        "large: a body that grows loses what it had",
        "Body.rest",
        skip("larger getbuffer"),
        FRAME_TESTS,
    ),
    Mutation(
        "large: a value overwrites what a message has",
        "attach",
        drop("value column"),
        DETACHED_TESTS,
    ),
    Mutation(
        "large: a value without a place is an error of ours", "attach", drop("len"), DETACHED_TESTS
    ),
    Mutation(
        "large: values without a message are kept without end",
        "Connection.take_detached",
        never("frame_bytes_max"),
        TESTS,
    ),
    Mutation(
        "large: values of any small size are taken",
        "Connection.take_detached",
        never("DETACHED_BYTES_MIN"),
        TESTS,
    ),
    Mutation("large: an ended connection keeps its memory", "Connection.end", skip("body"), TESTS),
    Mutation(
        "large: TLS streams change their protocol",
        "transport:Connection.connection_made",
        drop("not is_tls"),
        TESTS,
    ),
    Mutation(
        "large: nothing is received in place", "Connection._begin_large", skip("begin"), TESTS
    ),
    Mutation(
        "large: the stream is not given back",
        "InPlace.buffer_updated",
        instead("active", "return"),
        TESTS,
    ),
    Mutation(
        "large: a body on its way is no sign of life",
        "InPlace.buffer_updated",
        skip("on_progress"),
        TESTS,
    ),
    Mutation(
        "large: a whole body waits for the next frame",
        "InPlace.buffer_updated",
        condition("advance", "body.advance(nbytes) and False"),
        TESTS,
    ),
    Mutation(
        "large: detached bytes of a request are not counted",
        "Link.call",
        assign("size bytes_of", "len(body)"),
        TESTS,
    ),
    Mutation(
        "large: detached bytes of a reply are not counted",
        "InboundConnection._reply",
        assign("size", "len(body)"),
        TESTS,
    ),
    Mutation(
        "large: a call that waits for its link forgets its value",
        "Link.established",
        instead("send_apart", "self.send(frames.REQUEST, request_id, body)"),
        TESTS,
    ),
    Mutation(
        "large: a notice takes no heed of a value before it",
        "InboundConnection._take_notice",
        skip("notice attached"),
        TESTS,
    ),
    Mutation(
        "large: reads are gathered however large",
        "Reads._send_batch",
        drop("large_maps"),
        READS_TESTS,
    ),
)
