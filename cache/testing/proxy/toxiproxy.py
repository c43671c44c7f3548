"""Runs the stream proxies of `Links` on a real Toxiproxy server, through its HTTP API.

Toxiproxy handles only streams, so packets still use the switch. A cut becomes a `timeout` of 0, which
discards data and closes the stream when it is healed. Segment loss is left out. Attributes are rounded,
because Toxiproxy takes integers.

Requests block, for a few milliseconds on the same host, so that a fault is active when the call returns.
"""

from __future__ import annotations

import http.client
import json
import secrets
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, urlsplit

from cache.cluster.ids import Address
from cache.testing.proxy.toxics import ProxyError, Toxic

REQUEST_TIMEOUT: Final = 10.0

ENVIRONMENT: Final = "TOXIPROXY_URL"
"""Environment variable with the URL of the Toxiproxy server that tests use."""


class ToxiproxyStreams:
    """Proxies of a Toxiproxy server on this host."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url if "//" in url else f"http://{url}")
        if parts.scheme != "http" or parts.hostname is None:
            raise ValueError(f"{ENVIRONMENT} is {url!r}, not a URL such as http://127.0.0.1:8474")
        self._host, self._port = parts.hostname, parts.port or 8474
        self._prefix = f"cachegrid-{secrets.token_hex(4)}-"
        self._names: dict[str, None] = {}
        self._present: dict[tuple[str, str], None] = {}

    async def open(self, name: str, upstream: Address) -> Address:
        """Create a proxy and return its address."""
        given = {"name": self._prefix + name, "listen": "127.0.0.1:0", "upstream": upstream}
        made = self._request("POST", "/proxies", given)
        self._names[name] = None
        return Address(made["listen"])

    async def remove(self, name: str) -> None:
        """Delete a proxy."""
        self._request("DELETE", f"/proxies/{quote(self._prefix + name)}")
        del self._names[name]
        for key in [key for key in self._present if key[0] == name]:
            del self._present[key]

    def add_toxic(self, name: str, toxic: Toxic) -> None:
        """Add a toxic to a proxy, replacing any toxic of the same name."""
        wanted = _translated(toxic)
        if wanted is None:
            return
        self.remove_toxic(name, toxic.name)
        self._request("POST", f"/proxies/{quote(self._prefix + name)}/toxics", wanted)
        self._present[name, toxic.name] = None

    def remove_toxic(self, name: str, toxic: str) -> None:
        """Remove a toxic from a proxy."""
        if (name, toxic) in self._present:
            path = f"/proxies/{quote(self._prefix + name)}/toxics/{quote(toxic)}"
            self._request("DELETE", path)
            del self._present[name, toxic]

    async def close(self) -> None:
        """Delete every proxy; idempotent."""
        for name in list(self._names):
            await self.remove(name)

    def _request(self, method: str, path: str, given: Mapping[str, Any] | None = None) -> Any:
        # Any: JSON
        connection = http.client.HTTPConnection(self._host, self._port, timeout=REQUEST_TIMEOUT)
        try:
            body = None if given is None else json.dumps(given)
            connection.request(method, path, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status >= 400:
            raise ProxyError(response.status, f"{method} {path} at {ENVIRONMENT}: {text.strip()}")
        return json.loads(text) if text else None


def _translated(toxic: Toxic) -> dict[str, Any] | None:  # Any: JSON
    """Return the toxic in Toxiproxy's format, or None if it has no equivalent there."""
    match toxic.type:
        case "cut":
            kind, attributes = "timeout", {"timeout": 0}
        case "latency" | "bandwidth":
            kind = toxic.type
            attributes = {name: _whole(value) for name, value in toxic.attributes.items()}
        case _:
            return None
    return {**toxic.to_json(), "type": kind, "attributes": attributes}


def _whole(value: float) -> int:
    return max(1, round(value)) if value > 0 else 0
