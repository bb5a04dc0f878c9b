"""A scripted watch, and a reader of server-sent events."""

import asyncio
import json

from kvstore.base.position import Position
from kvstore.base.resume_token import encode_token
from kvstore.operations import Change, Delta, Found
from kvstore.wire.events import Tracker


class FakeSource:
    """Implements `service.protocol.EventSource`. Only the first shard changes."""

    def __init__(self, shards=1):
        pieces = [(b"", 0), *((b"z%04d" % number, 10**6 + number) for number in range(1, shards))]
        self._tracker = Tracker(encode_token(b"origin", Position(pieces, b"")))
        self._revision = 0
        self.queue = asyncio.Queue()
        self.closed = False

    @property
    def token(self):
        return self._tracker.token

    def put(self, key, value):
        self._revision = revision = self._revision + 1
        change = Change(key, revision, Found(value, revision, 1, revision), None)
        events = self._tracker.take([Delta(b"", b"", revision - 1, revision, [change])])
        self.queue.put_nowait(events)
        return events

    async def next(self):
        events = await self.queue.get()
        if isinstance(events, Exception):
            raise events
        return events

    def close(self):
        self.closed = True


def parse(data):
    """Each message's fields, merged with its JSON data."""
    blocks = [block for block in data.split(b"\n\n") if block not in (b"", b":")]
    messages = [dict(line.decode().split(": ", 1) for line in block.splitlines()) for block in blocks]
    return [json.loads(one.pop("data", "{}")) | one for one in messages]


async def next_event(response):
    async with asyncio.timeout(20):
        while True:
            block = b""
            while not block.endswith(b"\n\n"):
                line = await response.content.readline()
                assert line, "the stream ended"
                block += line
            for one in parse(block):
                if "event" in one:
                    return one
