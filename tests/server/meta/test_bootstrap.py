"""Bootstrap: in any start order and despite crashes, all founders end in one cluster with the same founder list.

There is no network: requests are answered directly from the other nodes' memory. A node's only durable state is its
identity.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import msgspec
import pytest

from kvstore import __version__
from kvstore.base.errors import DuplicateName, StartRefused, Unauthenticated, Unavailable
from kvstore.base.ids import META_SHARD, random_id
from kvstore.server.config.node import NodeConfig
from kvstore.server.meta import bootstrap as founding
from kvstore.server.meta.bootstrap import Founding, FoundingState, founding_shards
from kvstore.server.meta.first_start import founding_obstacle
from kvstore.server.placement.model.observed import NodeView, shard_view
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.repair import repair
from kvstore.server.placement.schedulers.spread import spread
from kvstore.server.replica.membership import FOUNDERS_IDS_MAX
from kvstore.storage.protocol import NodeIdentity
from tests.server.placement.views import settle

NAMES = ("n1", "n2", "n3")
ADDRESSES = {name: f"127.0.0.1:{7_000 + number}" for number, name in enumerate(NAMES, 1)}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(founding, "PAUSE_SECONDS", 0.001)


class World:
    """The nodes that listen, by address, and the members that joined."""

    def __init__(self, seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.disks: dict[str, NodeIdentity] = {}  # by name; survives a crash
        self.listening: dict[str, str] = {}  # address -> name
        self.joined: dict[str, str] = {}  # name -> node id
        self.configs: dict[str, NodeConfig] = {}  # by name
        self.refuses: set[str] = set()  # addresses that use a different cluster secret

    async def founding(self, address: str) -> FoundingState:
        await asyncio.sleep(0)
        name = self.listening.get(address)
        if name is None:
            raise Unavailable(f"no answer from {address}")
        if address in self.refuses:
            raise Unauthenticated("signed with another cluster secret")
        identity = self.disks[name]
        obstacle = founding_obstacle(self.configs[name]) if name in self.configs else ""
        return FoundingState(identity.name, identity.node, identity.cluster, identity.founders, __version__, obstacle)

    async def join(self, address: str, *, name: str, node_id: str, own_address: str, labels: Mapping[str, str]) -> str:
        state = await self.founding(address)
        if not state.cluster:
            raise Unavailable("not founded")
        bound = {founder: node for founder, node, _ in state.founders} | self.joined
        if bound.get(name, node_id) != node_id:
            raise DuplicateName(f"the name {name} belongs to another node")
        self.joined[name] = node_id
        return state.cluster

    def wipe(self, name: str) -> None:
        self.disks.pop(name, None)

    async def start(self, name: str, *, crashes: bool = False, timeout_ms: int = 5_000, **options: object) -> None:
        """Run a founding node until its identity is durable. `crashes`: the process dies just before."""
        if name not in self.disks:
            self.disks[name] = NodeIdentity(format_version=1, node=random_id(self.rng), name=name)
        settings: dict[str, object] = {"initial_cluster": ADDRESSES, **options}
        config = NodeConfig(
            name=name,
            data=Path("/nowhere"),
            listen=ADDRESSES.get(name, "127.0.0.1:7009"),
            start_timeout_ms=timeout_ms,
            **settings,  # type: ignore[arg-type]
        )
        self.listening[config.listen], self.configs[name] = name, config
        if self.disks[name].cluster:
            return
        identity = await Founding(config, self.disks[name], self, self.rng).run()
        if crashes:
            del self.listening[config.listen]
            return
        self.disks[name] = identity

    def check_one_cluster(self) -> None:
        identities = [self.disks[name] for name in NAMES]
        assert len({identity.cluster for identity in identities}) == 1
        assert len({identity.founders for identity in identities}) == 1
        assert identities[0].cluster
        nodes = {name: node for name, node, _ in identities[0].founders}
        assert nodes == {identity.name: identity.node for identity in identities}


@pytest.mark.parametrize("order", list(itertools.permutations(NAMES)))
async def test_any_order_of_start_gives_one_cluster(order: tuple[str, ...]) -> None:
    world = World()
    starts = []
    for name in order:
        starts.append(asyncio.ensure_future(world.start(name)))
        await asyncio.sleep(0.003)
    await asyncio.gather(*starts)
    world.check_one_cluster()


@pytest.mark.parametrize("crashing", NAMES)
@pytest.mark.parametrize("seed", range(3))
async def test_crash_before_the_identity_is_durable_is_repeated(crashing: str, seed: int) -> None:
    """If n1 crashes, its founder list is lost unseen: the other nodes read the list only once it is durable."""
    world = World(seed)

    async def run(name: str) -> None:
        if name == crashing:
            await world.start(name, crashes=True)
            await asyncio.sleep(0.005 * seed)
        await world.start(name)

    await asyncio.gather(*map(run, NAMES))
    world.check_one_cluster()


@pytest.mark.parametrize("marked", [NAMES, *((name,) for name in NAMES)], ids="+".join)
async def test_one_founder_that_had_data_prevents_a_new_cluster(marked: tuple[str, ...], tmp_path: Path) -> None:
    world = World()
    for name in marked:
        (tmp_path / name).touch()
    starts = [world.start(name, timeout_ms=100, first_start_file=tmp_path / name) for name in NAMES]
    for error in await asyncio.gather(*starts, return_exceptions=True):
        assert isinstance(error, StartRefused) and f"run `rm {tmp_path}/" in str(error)
    running = asyncio.gather(*(world.start(name, first_start_file=tmp_path / name) for name in NAMES))
    await asyncio.sleep(0.01)
    assert not any(identity.cluster for identity in world.disks.values())
    for name in marked:
        (tmp_path / name).unlink()
    await running
    world.check_one_cluster()


async def test_founders_may_share_the_first_start_file(tmp_path: Path) -> None:
    world = World()

    async def run(name: str) -> None:
        await world.start(name, first_start_file=tmp_path / "started")
        (tmp_path / "started").touch()

    await asyncio.gather(*map(run, NAMES))
    world.check_one_cluster()


@pytest.mark.parametrize("flags", [{}, {"initial_cluster": {}, "join": (ADDRESSES["n2"],)}], ids=["founder", "join"])
async def test_a_node_that_had_data_may_join(flags: dict[str, object], tmp_path: Path) -> None:
    world = World()
    await asyncio.gather(*map(world.start, NAMES))
    for name in NAMES:  # as after `kvctl node remove n1`
        world.disks[name] = msgspec.structs.replace(world.disks[name], founders=world.disks[name].founders[1:])
    world.wipe("n1")
    (tmp_path / "started").touch()
    await world.start("n1", first_start_file=tmp_path / "started", **flags)
    assert world.disks["n1"].cluster == world.disks["n2"].cluster


async def test_founder_that_was_not_there_in_time_takes_part_later() -> None:
    world = World()
    late = asyncio.ensure_future(world.start("n2"))
    await asyncio.gather(world.start("n1"), world.start("n3"))
    await late
    world.disks["n2"] = NodeIdentity(format_version=1, node=world.disks["n2"].node, name="n2")  # crashed before writing
    await world.start("n2")
    world.check_one_cluster()


async def test_wiped_founder_does_not_come_back_under_its_name() -> None:
    world = World()
    await asyncio.gather(*map(world.start, NAMES))
    world.wipe("n2")
    with pytest.raises(StartRefused, match="n2 belongs to another node"):
        await world.start("n2")


async def test_wiped_first_founder_does_not_found_again() -> None:
    world = World()
    await asyncio.gather(*map(world.start, NAMES))
    cluster = world.disks["n3"].cluster
    world.wipe("n1")
    with pytest.raises(StartRefused, match="n1 belongs to another node"):
        await world.start("n1")
    assert world.disks["n3"].cluster == cluster


async def test_no_cluster_is_bootstrapped_while_a_founder_is_silent() -> None:
    world = World()
    starts = [asyncio.ensure_future(world.start(name, timeout_ms=60)) for name in ("n1", "n2")]
    errors = await asyncio.gather(*starts, return_exceptions=True)
    assert all(isinstance(error, StartRefused) for error in errors)
    assert "waiting for n3" in str(errors[0])
    assert not any(identity.cluster for identity in world.disks.values())


async def test_other_name_at_an_address_is_said() -> None:
    world = World()
    world.disks["x"] = NodeIdentity(format_version=1, node="f" * 32, name="x")
    world.listening[ADDRESSES["n2"]] = "x"
    with pytest.raises(StartRefused, match=r"is named 'x', not 'n2'"):
        await world.start("n1")


async def test_other_secret_is_named() -> None:
    world = World()
    world.disks["n2"] = NodeIdentity(format_version=1, node="f" * 32, name="n2")
    world.listening[ADDRESSES["n2"]] = "n2"
    world.refuses.add(ADDRESSES["n2"])
    with pytest.raises(StartRefused, match=r"n2 \(signed with another cluster secret\), n3"):
        await world.start("n1", timeout_ms=50)


async def test_joining_tries_every_address() -> None:
    world = World()
    await asyncio.gather(*map(world.start, NAMES))
    await world.start("n4", initial_cluster={}, join=("127.0.0.1:7999", ADDRESSES["n3"]))
    assert world.disks["n4"].cluster == world.disks["n1"].cluster
    assert not world.disks["n4"].founders


async def test_alone_it_founds_at_once() -> None:
    world = World()
    await world.start("n9", initial_cluster={})
    assert [name for name, _, _ in world.disks["n9"].founders] == ["n9"]


def founders_of(count: int) -> tuple[tuple[str, str, str], ...]:
    names = sorted(f"n{number}" for number in range(1, count + 1))
    return tuple((name, f"{number:032x}", f"127.0.0.1:{7_000 + number}") for number, name in enumerate(names))


@pytest.mark.parametrize(
    ("count", "meta", "default"),
    [
        (1, [0], [0]),
        (2, [0, 1], [0, 1]),
        (3, [0, 1, 2], [0, 1, 2]),
        (4, [0, 1, 2], [3, 0, 1]),
        (5, [0, 1, 2, 3, 4], [0, 1, 2]),
        (7, [0, 1, 2, 3, 4], [5, 6, 0]),
        (15, [0, 1, 2, 3, 4], [5, 6, 7]),
    ],
)
def test_first_shards_are_spread_over_the_founders(count: int, meta: list[int], default: list[int]) -> None:
    """Founders are chosen by list position: up to five hold the meta group, and up to three the first data shard."""
    founders = founders_of(count)
    shards = founding_shards(founders)
    assert [descriptor.id for descriptor, _ in shards] == [1, 2]
    for (descriptor, conf_state), expected in zip(shards, (meta, default), strict=True):
        assert [place.node for place in descriptor.replicas] == [founders[position][1] for position in expected]
        assert conf_state.voters == tuple(place.replica_id for place in descriptor.replicas)
        assert descriptor.version == descriptor.conf == 1
    ids = [place.replica_id for descriptor, _ in shards for place in descriptor.replicas]
    assert len(set(ids)) == len(meta) + len(default)
    assert max(ids) <= FOUNDERS_IDS_MAX
    assert shards[0][0].end == shards[1][0].start


@pytest.mark.parametrize("zones", ["xxyz", "xxxyyzz", "xyxyxz", "xxxxxyz"])
def test_the_first_shards_are_soon_spread_over_zones(zones: str) -> None:
    """Bootstrap places them by name, as the other nodes' labels are not yet known. The driver spreads them later."""
    founders = founders_of(len(zones))
    view = View()
    for (name, node, _), zone in zip(founders, zones, strict=True):
        view.put_node(NodeView(id=node, name=name, zone=zone))
    for descriptor, _ in founding_shards(founders):
        view.put_shard(shard_view(descriptor, leader=descriptor.replicas[0].node))
    assert META_SHARD in view.crowded or META_SHARD in view.unhealthy  # three voters, if five cannot be spread
    settle(view, repair)
    settle(view, spread)
    assert not view.crowded and not view.unhealthy
    for shard in view.shards.values():
        assert 2 * max(Counter(view.nodes[node].zone for node in shard.voters).values()) < len(shard.voters)
        assert view.crowding(shard.voters) == view.least_crowding(view.wanted(shard))


@pytest.mark.parametrize("count", range(1, 16))
def test_no_founder_has_two_replicas_where_another_one_has_none(count: int) -> None:
    shards = founding_shards(founders_of(count))
    held = Counter(place.node for descriptor, _ in shards for place in descriptor.replicas)
    counts = [held[node] for _, node, _ in founders_of(count)]
    assert max(counts) - min(counts) <= 1
    for descriptor, _ in shards:
        assert len({place.node for place in descriptor.replicas}) == len(descriptor.replicas)
