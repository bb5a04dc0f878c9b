"""A caller's transaction that can be sent again through any node."""

import asyncio

from kvstore.operations import Put, Txn, TxnDone
from tests.server.service.commit.world import Hold


class Request:
    """Writes four new keys. The split moves the anchor to a new shard, and divides both parts."""

    def __init__(self, world, *, session=True):
        self.world = world
        unique = world.rng.randbytes(8).hex().encode()
        self.session = unique if session else b""
        self.keys = [prefix + unique for prefix in (b"d", b"a", b"n", b"x")]
        self.txn = Txn(1, [], [Put(0, key, b"v") for key in self.keys])

    def send(self, node=None, **options):
        return self.world.execute(self.txn, node, session=self.session, **options)

    async def send_until(self, step, node=None, **options):
        self.world.hold = Hold(*step)
        task = self.send(node, **options)
        await self.world.hold.reached.wait()
        await asyncio.sleep(0.02)  # concurrent steps finish
        return task

    async def versions(self):
        return {0 if one is None else one.version for one in await self.world.get(*self.keys)}

    async def check(self, result):
        assert await self.versions() == {1}
        assert result == TxnDone(None, [one.mod_revision for one in await self.world.get(*self.keys)])
        await self.world.wait_clean(5)
