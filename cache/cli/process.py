"""Runs a node as a process: prints the ready line, handles signals and reports the drain result."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Final

from cache.cli.inspecting import describe_receipt
from cache.cli.outcome import INTERRUPTED, NOT_FOUND, OK, USAGE, fail, say
from cache.cluster import ClusterConfig, Node
from cache.cluster.hosting.settings import runs_apart
from cache.daemon.duties import MemberProcess
from cache.errors import ClosedError
from cache.runtime.scope import Scope
from cache.runtime.threads import reserve_standard_descriptors

STDIN: Final = 0


class NodeProcess:
    """Runs one node until a signal or a drain request stops it.

    Args:
        has_workers: whether the settings are an application's, whose workers on this host use the member.
        stop_at_eof: stop when standard input closes, so that the node does not outlive its parent.
    """

    def __init__(
        self, config: ClusterConfig, *, has_workers: bool, as_json: bool, stop_at_eof: bool
    ) -> None:
        has_ports = config.is_one_host and (config.resp_bind or config.http_bind)
        self._post = (
            MemberProcess(config) if has_workers and (has_ports or runs_apart(config)) else None
        )
        self._config = config
        self._as_json = as_json
        self._stop_at_eof = stop_at_eof
        self._stopping = False

    def run(self, loop_name: str) -> int:
        """Run on the event loop of that name; return the exit code."""
        with asyncio.Runner(loop_factory=_loop_factory(loop_name)) as runner:
            return runner.run(self._main())

    async def _main(self) -> int:
        post = self._post
        node = Node(self._config) if post is None else await post.make_node()
        scope = Scope("process")
        self._watch_signals(node, scope)
        try:
            await node.start()
            if post is not None:
                post.tell_serving(node)
                scope.spawn(post.keep_files(), name="files")
            self._report_ready(node)
            await node.wait_closed()
            if post is not None and not self._stopping:
                post.tell(state="drained")
            receipt = asdict(await node.drain())  # Returns the result of the finished drain.
        except ClosedError:
            if not self._stopping:
                raise
            return INTERRUPTED  # The signal has interrupted the start.
        finally:
            await node.abort()
            await scope.close()
        self._report({"event": "drained", **receipt}, describe_receipt(receipt))
        return OK if receipt["complete"] else NOT_FOUND

    def _watch_signals(self, node: Node, scope: Scope) -> None:
        """Close the node on the first signal, and exit at once on the second SIGTERM or SIGINT."""
        loop, is_signalled = asyncio.get_running_loop(), False

        def stop_once() -> None:
            if not self._stopping:
                self._stopping = True
                scope.spawn(self._post.close(node) if self._post else node.close(), name="close")

        def stop() -> None:
            nonlocal is_signalled
            if is_signalled:
                os._exit(INTERRUPTED)
            is_signalled = True
            stop_once()

        def at_end_of_input() -> None:
            if not os.read(STDIN, 4096):
                loop.remove_reader(STDIN)
                stop_once()

        with suppress(NotImplementedError):  # Windows: Ctrl-C is a KeyboardInterrupt instead.
            loop.add_signal_handler(signal.SIGTERM, stop)
            loop.add_signal_handler(signal.SIGINT, stop)
            # A closed terminal may send SIGHUP twice, and `nohup` ignores it.
            if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
                loop.add_signal_handler(signal.SIGHUP, stop_once)
            if self._stop_at_eof:
                loop.add_reader(STDIN, at_end_of_input)

    def _report_ready(self, node: Node) -> None:
        event = {"event": "ready", "name": node.name, "id": node.id, "address": node.address}
        line = f"ready name={node.name} address={node.address}"
        if node.resp_address is not None:
            event["resp_address"] = node.resp_address
            line += f" resp_address={node.resp_address}"
        if node.http_address is not None:
            event["http_address"] = node.http_address
            line += f" http_address={node.http_address}"
        self._report(event, line)

    def _report(self, event: Mapping[str, Any], line: str) -> None:  # Any: JSON values
        with suppress(OSError):  # The node keeps running if its pipe or terminal is closed.
            say(json.dumps(event) if self._as_json else line)


def _loop_factory(name: str) -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return the factory of the event loop `name`; None for asyncio's default."""
    if name == "asyncio":
        return None
    try:
        import uvloop
    except ModuleNotFoundError:
        if name == "auto":
            return None
        fail("--loop uvloop: it is not installed: pip install 'cachegrid[uvloop]'", USAGE)
    reserve_standard_descriptors()
    return uvloop.new_event_loop
