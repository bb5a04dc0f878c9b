"""Runs kvctl's production REST client, and so aiohttp's, over the simulated network."""

import asyncio
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler

from jepsen.sim.network import CLIENTS, Network, Stream
from kvstore.base.errors import Unavailable
from kvstore.client.credentials import Credentials
from kvstore.remote.rest import CONNECT_SECONDS, Rest


class SimKvctlRest(Rest):
    def __init__(self, network: Network, endpoints: tuple[str, ...], *, timeout: float) -> None:
        super().__init__(endpoints, timeout=timeout, credentials=Credentials(token=""))
        self._network = network

    def session(self, **options: Any) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(connector=_Connector(self._network), middlewares=[self._send], **options)


class _Connector(aiohttp.BaseConnector):
    def __init__(self, network: Network) -> None:
        super().__init__(force_close=True)  # the pool expires connections by the machine's clock
        self._network = network

    async def _create_connection(self, req: aiohttp.ClientRequest, traces: object, timeout: object) -> ResponseHandler:
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                host = await self._network.reach(CLIENTS, f"{req.url.host}:{req.url.port}")
        except Unavailable:
            host = None
        if host is None or host.accept_http is None:
            raise aiohttp.ClientConnectorError(req.connection_key, ConnectionRefusedError())
        stream, protocol = Stream(self._network, host), ResponseHandler(asyncio.get_running_loop())
        host.process.run(host.accept_http, stream)
        protocol.connection_made(_Transport(stream, protocol))
        return protocol


class _Transport(asyncio.Transport):
    def __init__(self, stream: Stream, protocol: ResponseHandler) -> None:
        super().__init__()
        self._stream = stream
        self._protocol = protocol
        self._closing = False
        stream.on_message_at_client = self._on_bytes
        stream.on_end_at_client = self.close

    def _on_bytes(self, data: bytes) -> None:
        if not self._closing:
            self._protocol.data_received(data)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        self._stream.send_up(bytes(data))

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._stream.end_by_client()
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self._closing

    def get_write_buffer_size(self) -> int:
        return 0
