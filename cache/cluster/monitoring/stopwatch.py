"""`Stopwatch`: times the calls that reach a member as the owner, until their backups have confirmed them.

It wraps the handlers only while somebody wants the figures, so it costs nothing otherwise.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from cache.cluster.calls.messages import Read, Run
from cache.cluster.calls.router import is_narrowed
from cache.cluster.calls.serving import Server
from cache.cluster.monitoring.meter import Meter
from cache.cluster.monitoring.report_types import STEP, STEPS
from cache.cluster.transport.rpc import Handler, Peer, RpcEndpoint
from cache.runtime.clock import Clock
from cache.runtime.scope import Scope
from cache.store.addresses import At
from cache.store.policies import HIDDEN

# Any: a `Read` or a `Run`, and its response or the future of that, in this whole module.


class _Head(msgspec.Struct, array_like=True, gc=False):
    """The beginning of an encoded operation."""

    tag: msgspec.Raw
    at: At


_decode_head: Final = msgspec.msgpack.Decoder(_Head).decode


class Stopwatch:
    """Feeds a meter, and calls `look` once in each step while it does."""

    def __init__(
        self,
        meter: Meter,
        look: Callable[[], object],
        server: Server,
        rpc: RpcEndpoint,
        clock: Clock,
        scope: Scope,
    ) -> None:
        self._meter = meter
        self._look = look
        self._server = server
        self._rpc = rpc
        self._now = clock.monotonic
        self._scope = scope
        self._until = -math.inf
        self._is_on = False

    def start(self, seconds: float = STEP * STEPS) -> None:
        """Measure for at least `seconds` from now."""
        self._until = max(self._until, self._now() + seconds)
        if not self._is_on:
            self._is_on = True
            plain = {kind: self._server.handlers[kind] for kind in (Read, Run)}
            self._install({kind: partial(self._timed, one) for kind, one in plain.items()})
            self._scope.spawn_if_open(self._keep_looking(plain), name="meter")

    def _install(self, handlers: dict[Any, Any]) -> None:
        for kind, handler in handlers.items():
            self._server.handlers[kind] = handler
            self._rpc.replace_handler(kind, handler)

    async def _keep_looking(self, plain: dict[Any, Any]) -> None:
        while self._now() < self._until:
            self._look()
            await asyncio.sleep(STEP / 2)
        self._install(plain)
        self._is_on = False

    def _timed(self, handler: Handler, request: Any, peer: Peer) -> Any:
        began_at = self._now()
        response = handler(request, peer)
        if isinstance(response, asyncio.Future):
            response.add_done_callback(lambda _: self._record(request, began_at))
        else:
            self._record(request, began_at)
        return response

    def _record(self, request: Any, began_at: float) -> None:
        seconds, record = self._now() - began_at, self._meter.record
        if type(request) is Read:
            if request.keys and request.map and HIDDEN not in request.map:
                record((request.map, True), request.keys, seconds)
            return
        for number, _, body in request.attempts:
            try:
                name, key, _ = at = _decode_head(body).at
            except (msgspec.MsgspecError, ValueError, RecursionError):  # The server has refused it.
                continue
            if name and key and HIDDEN not in name and not is_narrowed(at):
                record((name, not number), ((key,),), seconds)
