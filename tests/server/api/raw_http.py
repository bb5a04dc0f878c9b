"""An HTTP/1.1 connection on which a test writes its own bytes."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.server.api.conftest import Served

DATE = re.compile(rb"\r\nDate: [^\r]+")


class Line:
    """A keep-alive HTTP connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, method: str, path: str, *fields: str, body: bytes | None = None) -> None:
        length = [] if body is None else [f"Content-Length: {len(body)}"]
        head = "\r\n".join([f"{method} {path} HTTP/1.1", "Host: x", *length, *fields])
        self.writer.write(head.encode() + b"\r\n\r\n" + (body or b""))

    async def answer(self) -> bytes:
        """Read the next response, and strip its Date header."""
        async with asyncio.timeout(5):
            head = await self.reader.readuntil(b"\r\n\r\n")
            found = re.search(rb"Content-Length: (\d+)", head)
            body = await self.reader.readexactly(int(found[1]) if found else 0)
        assert DATE.search(head)
        return DATE.sub(b"", head) + body

    async def ask(self, method: str, path: str, *fields: str, body: bytes | None = None) -> bytes:
        self.send(method, path, *fields, body=body)
        return await self.answer()


@asynccontextmanager
async def line(api: Served) -> AsyncIterator[Line]:
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    try:
        yield Line(reader, writer)
    finally:
        writer.close()
