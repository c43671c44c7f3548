"""All messages of the stream protocol, as unions by kind."""

from importlib import import_module
from pathlib import Path

import cache.cluster
from cache.cluster.net import messages
from cache.cluster.net.messages import union_of

MODULES = [
    import_module(f"cache.cluster.{path.parent.name}.{path.stem}")
    for pattern in ("*/*messages.py", "net/greetings.py")
    for path in sorted(Path(cache.cluster.__file__).parent.glob(pattern))
]
REQUESTS = union_of(messages.Request)
INTERNAL = union_of(messages.InternalRequest)
REPLIES = union_of(messages.Reply)
ONE_WAY = union_of(messages.OneWayMessage)
