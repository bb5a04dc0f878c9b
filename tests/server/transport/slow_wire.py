"""Two plain channels joined by a link of limited bandwidth, for the virtual loop."""

import asyncio

from kvstore.base.limits import MIB
from kvstore.wire.plain_channel import PlainChannel

TICK_SECONDS = 0.05


class SlowWire(asyncio.Transport):
    """One end. Its buffer is unbounded, like a deep queue in the network. Set `rate` to 0 to cut the link silently."""

    def __init__(self, rate):
        self.rate = rate  # bytes per second
        self.other = None
        self.closed = False
        self._queue = bytearray()
        self.channel = PlainChannel(self, message_bytes_max=32 * MIB, linger_seconds=0)

    def get_protocol(self):
        return asyncio.Protocol()

    def set_protocol(self, protocol):
        pass

    def write(self, data):
        if not self._queue:
            asyncio.get_running_loop().call_later(TICK_SECONDS, self._carry)
        self._queue += data

    def _carry(self):
        size = int(self.rate * TICK_SECONDS)
        data, self._queue = bytes(self._queue[:size]), self._queue[size:]
        if data and not self.closed:
            if self._queue:
                asyncio.get_running_loop().call_later(TICK_SECONDS, self._carry)
            self.other.channel.data_received(data)

    def pause_reading(self):
        pass

    def resume_reading(self):
        pass

    def is_closing(self):
        return self.closed

    def close(self):
        for end in (self, self.other):
            if not end.closed:
                end.closed = True
                end.channel.connection_lost(None)


def slow_pair(rate):
    near, far = SlowWire(rate), SlowWire(rate)
    near.other, far.other = far, near
    return near, far
