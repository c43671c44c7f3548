"""The call targets: a real member with a store, and the requests and operations of a broken caller."""

from __future__ import annotations

import asyncio
import itertools
from random import Random
from typing import get_args

import msgspec
from msgspec.structs import replace

from cache.cluster import ClusterConfig, Node
from cache.cluster.net.callbacks import Postponed
from cache.cluster.net.messages import WireError, decode_reply, decode_request, encode_message
from cache.cluster.net.rpc import Peer
from cache.cluster.replication.call_messages import Ran, Read, RunOperations, WatchMarks
from cache.cluster.replication.operations import CallerOperation
from cache.errors import CacheError
from cache.features.entries.operations import Get, Put
from cache.store.addresses import locate_in_cluster, partition_of
from tests.support.fuzz import seeds
from tests.support.fuzz.base import Target, expect
from tests.support.fuzz.mutate import mutate_body

PARTITIONS = 4
PROBE = locate_in_cluster("the fuzzer's own map", b"sprobe")


class _MemberTarget(Target):
    """After each input, the member still stores and returns a value of another map."""

    mutation = staticmethod(mutate_body)
    _node: Node | None = None

    async def reset(self) -> None:
        await self.close()
        self._node = Node(ClusterConfig.lan(bind="127.0.0.1:0", partition_count=PARTITIONS))
        await self._node.start()
        await self._node.map("m").set("k", 1)
        self._numbers = itertools.count(1)

    async def close(self) -> None:
        if self._node is not None:
            await self._node.abort()

    def serve(self, request):
        """Return the response as its caller decodes it, or None if it has to wait."""
        services = self._node._part.services
        if not services.placement.lease_state.is_serving(services.backend.monotonic()):
            return None
        reply = services.server.handlers[type(request)](request, Peer(None, None))
        if isinstance(reply, Postponed):
            reply.deliver = lambda _: None
        waits = isinstance(reply, (asyncio.Future, Postponed))
        return None if waits else decode_reply(encode_message(reply))

    def run(self, caller, *bodies):
        number = next(self._numbers) * 2
        attempts = [(number + index, 0.0, body) for index, body in enumerate(bodies)]
        reply = self.serve(RunOperations(caller, number, attempts))
        return reply.outcomes if isinstance(reply, Ran) else None

    def probe(self, data):
        value = b"\0" + data[:50]
        bodies = map(msgspec.msgpack.encode, (Put(PROBE, value, None, ()), Get(PROBE)))
        if (outcomes := self.run(2**61 + 12345, *bodies)) and type(outcomes[1]) is not int:
            expect(value in outcomes[1], f"the member no longer serves: {outcomes}")


class OperationTarget(_MemberTarget):
    """Each operation gets one outcome."""

    name = "operations"

    def seeds(self, rng: Random) -> list[bytes]:
        made = []
        for kind in get_args(CallerOperation) * 3:
            operation = seeds.example(kind, rng)
            if operation.is_wide:
                name, _, spot = operation.at
                part = msgspec.msgpack.encode((0, [partition_of(spot, PARTITIONS)]))
                operation = replace(operation, at=(name, part, spot))
            made.append(msgspec.msgpack.encode(operation))
        return made

    def feed(self, data: bytes) -> str:
        (outcome,) = self.run(1, data) or [None]
        self.probe(data)
        return f"{data[1:10]!r} {outcome.kind if isinstance(outcome, WireError) else type(outcome)}"


class RequestTarget(_MemberTarget):
    """A request gets a response or a `CacheError`."""

    name = "requests"

    def seeds(self, rng: Random) -> list[bytes]:
        put = msgspec.msgpack.encode(Put(locate_in_cluster("m", b"sk"), b"\0v", 1.5, ("tag",)))
        made = [
            Read("m", PARTITIONS, [0, 3], ["k", (b"i7",)]),
            RunOperations(1, 1, [(1, 0.5, put)] * 2),
        ]
        made += [seeds.example(kind, rng) for kind in (Read, RunOperations, WatchMarks) * 5]
        return list(map(encode_message, made))

    def feed(self, data: bytes) -> str:
        try:
            request = decode_request(data)
            reply = (
                self.serve(request)
                if isinstance(request, (Read, RunOperations, WatchMarks))
                else None
            )
        except CacheError as error:
            reply = error
        self.probe(data)
        return type(reply).__name__
