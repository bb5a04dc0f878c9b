"""Errors and logs repeat no token or peer signature."""

import asyncio
import logging
from contextlib import closing
from types import SimpleNamespace

import pytest

from kvstore.base.errors import Unavailable
from kvstore.operations import Get
from kvstore.server.config.node import split_address
from kvstore.server.router.forward import Forwarder
from tests.server.service.secured import frame, secured, token


async def test_a_refused_forwarding_link_does_not_reveal_its_signature():
    forwarder = Forwarder(signer=SimpleNamespace(peer_signature=lambda _: "the-signature"))
    async with secured() as api:
        with pytest.raises(Unavailable, match="401") as raised:
            await forwarder.ask(api.cluster.address("n1"), frame(Get(0, b"a")))
        await forwarder.close()
    assert "the-signature" not in raised.value.message


async def test_a_malformed_header_is_not_quoted(caplog):
    caplog.set_level(logging.INFO)
    value = f"Bearer {token('root')}"
    async with secured() as api:
        for rest in (f": {value}\r", f": {value}\n", f": {value}\0", f" {value}", f": {value}{'x' * 9_000}"):
            reader, writer = await asyncio.open_connection(*split_address(api.cluster.address("n1")))
            with closing(writer):
                writer.write(f"GET /v1/whoami HTTP/1.1\r\nHost: localhost\r\nAuthorization{rest}\r\n\r\n".encode())
                response = (await reader.read()).decode()
            assert " 400 " in response and token("root") not in response
    assert "malformed request" in caplog.text and token("root") not in caplog.text


async def test_a_token_given_as_a_name_is_not_quoted(caplog):
    caplog.set_level(logging.INFO)
    async with secured() as api:
        for name in (token("reader"), token("reader") + "="):
            async with api.request("root", "DELETE", f"/v1/tokens/{name}") as response:
                assert response.status == 404 and name not in await response.text()
    assert token("reader") not in caplog.text
