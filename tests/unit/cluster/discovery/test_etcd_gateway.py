"""The gateway sends its password to the configured servers only."""

from __future__ import annotations

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cache.cluster.discovery.etcd_gateway import EtcdError, EtcdGateway


async def test_a_redirect_is_not_followed() -> None:
    """Status 307 would repeat the body, which has the password."""
    paths = []

    async def redirect(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        return web.Response(status=307, headers={"Location": "/stolen"})

    async with RawTestServer(redirect) as server:
        gateway = EtcdGateway([f"http://127.0.0.1:{server.port}"], user=("root", "password"))
        async with gateway.session() as ask:
            with pytest.raises(EtcdError, match="redirects are not followed"):
                await ask("/v3/kv/range", {})

    assert ["/v3/auth/authenticate"] == paths
