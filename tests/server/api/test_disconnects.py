"""A client that leaves in the middle of a response is no error of the node's."""

import asyncio
import logging

from kvstore.testing import LocalCluster
from kvstore.testing.polling import until


async def test_an_abandoned_backup_stream_logs_no_error(caplog):
    caplog.set_level(logging.DEBUG, "kvstore.server.api.middleware")
    async with LocalCluster(1) as cluster, cluster.client() as kv:
        await kv.put_many([(f"{number}", bytes(1_000_000)) for number in range(24)])
        host, port = cluster.address("n1").split(":")
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(f"GET /v1/shards/2/backup HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
        assert b" 200 " in await reader.readline()
        writer.transport.abort()
        await until(lambda: "disconnected" in caplog.text)
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []
