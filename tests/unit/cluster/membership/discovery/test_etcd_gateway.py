"""The gateway sends its password to the configured servers only, and replaces a refused token."""

from __future__ import annotations

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cache.cluster.membership.discovery.etcd_gateway import EtcdError, EtcdGateway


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


@pytest.mark.parametrize("status", [400, 401])
async def test_a_refused_token_is_replaced(status: int) -> None:
    """Status 400 is etcd's answer to a JWT from before the latest change of any user or role."""
    tokens = iter(["old", "new"])

    async def serve(request: web.BaseRequest) -> web.Response:
        if request.path == "/v3/auth/authenticate":
            return web.json_response({"token": next(tokens)})
        is_valid = request.headers["Authorization"] == "new"
        return web.json_response({}, status=200 if is_valid else status)

    async with RawTestServer(serve) as server:
        gateway = EtcdGateway([f"http://127.0.0.1:{server.port}"], user=("root", "password"))
        async with gateway.session() as ask:
            with pytest.raises(EtcdError, match=f"range: {status}"):
                await ask("/v3/kv/range", {})

            assert {} == await ask("/v3/kv/range", {})


@pytest.mark.parametrize(
    ("status", "text", "quote"),
    [
        (404, "page\nnot found\n", r"404 'page\nnot found'"),
        (200, "[1]", "200 '[1]'"),
        (503, '{"why": "busy"}', """503 '{"why": "busy"}'"""),
        (502, "x" * 10_000, f"502 '{'x' * 300}…'"),
    ],
    ids=["text", "list", "other fields", "long"],
)
async def test_an_unusable_answer_is_quoted(status: int, text: str, quote: str) -> None:
    async def serve(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status, text=text)

    async with (
        RawTestServer(serve) as server,
        EtcdGateway([f"http://127.0.0.1:{server.port}"]).session() as ask,
    ):
        with pytest.raises(EtcdError) as raised:
            await ask("/v3/kv/range", {})

    assert str(raised.value).endswith(quote)
