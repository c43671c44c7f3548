"""The main program of a member in the `processes` world.

It reads two pickles from standard input. The first is the test's `sys.path`, from which stores are imported.
The second has the `ClusterConfig`, and the settings of the proxy or None. It prints one JSON line once the
node serves. It exits when standard input ends, so that it never outlives its test.
"""

from __future__ import annotations

import asyncio
import json
import logging
import pickle
import sys
from typing import Any

from cache.cluster.config import ClusterConfig
from cache.cluster.node import Node
from cache.runtime.scope import Scope
from cache.testing.worlds.relayed import environment_from


async def serve(config: ClusterConfig, relays: dict[str, Any] | None) -> None:  # Any: settings
    """Run a node until standard input ends or the node closes."""
    environment = None if relays is None else environment_from(relays, config.tls)
    node = Node(config, environment=environment)
    await node.start()
    print(json.dumps({"id": node.id, "address": node.address}), flush=True)
    scope = Scope("process")

    async def stop() -> None:
        await node.abort()

    def at_end_of_input() -> None:
        asyncio.get_running_loop().remove_reader(sys.stdin)
        scope.spawn(stop(), name="stop")

    asyncio.get_running_loop().add_reader(sys.stdin, at_end_of_input)
    await node.wait_closed()
    await scope.close()


def main() -> None:
    """Entry point of `python -m cache.testing.worlds.process_main`."""
    logging.basicConfig(level=logging.INFO, format="%(relativeCreated)d %(name)s %(message)s")
    sys.path += pickle.load(sys.stdin.buffer)  # noqa: S301  (the parent wrote it)
    config, relays = pickle.load(sys.stdin.buffer)  # noqa: S301
    asyncio.run(serve(config, relays))


if __name__ == "__main__":
    main()
