"""A simulated single node whose flushed records a test damages, and makes readable again."""

import asyncio
import contextlib

from kvstore.base.errors import OnlyCopyDamaged
from kvstore.operations import Failure
from kvstore.server.multiraft.damage.scrub import Scrubber
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_NEWEST, Activate
from kvstore.storage.keys import DATA
from kvstore.storage.state.long_keys import locate
from kvstore.wire.stream import Refused
from tests.server.replica.splits import PREFIX
from tests.server.replica.world import World
from tests.storage.damage import set_stored

NATIVE = Settings(1, 600_000, 1 << 20, long_keys=True)
BLIND = Settings(1, 0, 0, long_keys=True)  # without history, a put does not read the record that it replaces
ETCD = Settings(1, 600_000, 1 << 20, long_keys=True, etcd=True)
LOST = "lost"


class OnlyCopy:
    def __init__(self, world: World) -> None:
        self.world = world
        (self.node,) = world.founders
        self._damaged: dict[bytes, tuple[bytes, bytes | None]] = {}  # by stored key: the record before and after
        self._sessions = 0

    async def write(self, *operations):
        """The results of one frame, with LOST for those that the damage has refused."""
        self._sessions += 1
        for seq, operation in enumerate(operations):
            operation.seq = seq
        answer = await self.node.mutate(*operations, session=self._sessions.to_bytes(16))
        if isinstance(answer, Refused) and len(operations) > 1:  # a client divides the frame
            return [(await self.write(one))[0] for one in operations]
        return [_or_lost(one) for one in ([answer] if isinstance(answer, Refused) else answer.results)]

    async def get(self, key):
        for _ in range(20):
            answer = await self.node.get(key)
            if not isinstance(answer, Refused):
                return answer.results[0]
            if answer.reason:
                return _or_lost(answer)
            await asyncio.sleep(0.05)
        raise AssertionError(answer)

    async def flush(self):
        flusher = self.node.multiraft.flusher
        await self.world.until(lambda: not flusher.in_flight)
        flusher.begin()
        await self.world.until(lambda: not flusher.in_flight)

    def damage(self, key, how="flipped", plane=b""):
        place = locate(DATA + plane + PREFIX + key)
        raw = self.node.disk.state_env.current.data[place]
        changed = {"flipped": raw[:-5] + bytes([raw[-5] ^ 1]) + raw[-4:], "checksum": raw[:-4] + b"oops"}.get(how)
        self._damaged[place] = raw, changed
        self._set(place, changed)

    def undamage(self, key):
        """As when a read error passes. It has no effect once the record has been replaced."""
        place = locate(DATA + PREFIX + key)
        raw, changed = self._damaged.pop(place)
        if self.node.disk.state_env.current.data.get(place) == changed:
            self._set(place, raw)

    def _set(self, place, raw):
        set_stored(self.node.disk.state_env, place, raw)
        if self.node.running:
            self.node.states._clear_cache()

    async def boot(self):
        """Return why the shard has stopped, or "" once it serves."""
        await self.node.boot()
        await self.world.until(lambda: bool(self.node.replica.failed or self.node.replica.leads))
        return self.node.replica.failed

    async def restart(self):
        await self.node.crash()
        assert not await self.boot()

    @contextlib.asynccontextmanager
    async def scrubbing(self):
        node = self.node
        task = asyncio.create_task(Scrubber(node.multiraft, node.log, node.states, suspect=True).run())
        try:
            yield node.environment.disk_health
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


def _or_lost(result):
    if isinstance(result, Failure | Refused):
        assert (result.reason, result.definite) == (OnlyCopyDamaged.reason, True), result
        return LOST
    return result


@contextlib.asynccontextmanager
async def only_copy(settings=NATIVE, **options):
    async with World(nodes=1, **options) as world:
        node = await world.leader()
        node.replica.maintainer.stage(node.replica.state, Activate(settings, RULES_NEWEST))
        node.multiraft.mark(node.replica)
        await world.until(lambda: node.replica.state.settings is not None)
        yield OnlyCopy(world)
        assert not node.fatal
