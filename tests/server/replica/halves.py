"""A simulated shard before and after a split, and the steps that merge it again."""

from kvstore.operations import Found
from kvstore.server.placement.execution import shard_merge
from kvstore.server.state.command import PrepareMerge
from kvstore.wire.stream import Results
from tests.server.replica.merges import Mergers
from tests.server.replica.splits import CHILD, check_ranges, covers_all, leader_of, shards_of, split_at
from tests.server.replica.world import SHARD, SimNode, World


async def halves(world: World) -> tuple[SimNode, Mergers]:
    """Split the `filled` shard into SHARD [.., m) and CHILD [m, ..). The returned node leads both."""
    leader = await filled(world)
    assert isinstance(await split_at(leader, b"m", CHILD), Results)
    await both_led(world)
    await world.until(lambda: all(covers_all(node) for node in world.founders))
    return leader, Mergers(world)


def is_whole(world: World, *, among: list[SimNode] | None = None) -> bool:
    nodes = among if among is not None else list(world.nodes.values())
    return all(
        node.running and covers_all(node) and [group for group, _, _ in shards_of(node)] == [SHARD] for node in nodes
    )


async def assert_whole(world: World, version: int, **values: bytes) -> None:
    """Check that every node has the merged shard and no trace of the source, and that the leader returns `values`."""
    await world.until(lambda: is_whole(world) and leader_of(world, SHARD) is not None)
    check_ranges(world)
    leader = leader_of(world, SHARD)
    assert leader is not None
    for key, value in values.items():
        found = await leader.get(key.encode(), version=version)
        assert isinstance(found, Results), found
        assert isinstance(found.results[0], Found)
        assert found.results[0].value == value
    await world.until(lambda: all(node.log.groups()[CHILD].tombstone for node in world.nodes.values()))
    for node in world.nodes.values():
        assert CHILD not in node.states.shards()
        assert not node.states.sessions(CHILD)


def prepare(world: World, *, target: int = SHARD, source: int = CHILD) -> PrepareMerge:
    descriptors = []
    for shard in (target, source):
        leader = leader_of(world, shard)
        assert leader is not None
        state = leader.multiraft.core.replicas[shard].state
        assert state is not None
        descriptors.append(state.descriptor)
    left, right = descriptors
    return PrepareMerge(right.version, right.conf, target, left.start, left.version, left.conf)


async def freeze(world: World, mergers: Mergers, *, target: int = SHARD, source: int = CHILD) -> SimNode:
    """Freeze the source. It stays frozen until `mergers.delayed` is cleared."""
    mergers.delayed = {"take_in", "bar_merge"}
    node = leader_of(world, source)
    assert node is not None
    await shard_merge.step(
        node.multiraft, node.multiraft.core.replicas[source], prepare(world, target=target, source=source)
    )
    return node


SESSION = b"a session of 16 b"[:16]


async def both_led(world: World, child: int = CHILD) -> tuple[SimNode, SimNode]:
    await world.until(lambda: leader_of(world, SHARD) is not None and leader_of(world, child) is not None)
    parent, led = leader_of(world, SHARD), leader_of(world, child)
    assert parent is not None
    assert led is not None
    return parent, led


async def filled(world: World) -> SimNode:
    leader = await world.leader()
    for letter in b"adgkmpsvy":
        assert isinstance(await leader.put(bytes([letter]), b"old"), Results)
    return leader
