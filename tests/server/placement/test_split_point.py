"""A shard splits near the middle of its data or load, with keys on both sides and no key group divided.

Random keys are compared with a count over all legal split points.
"""

import asyncio
import random
from types import SimpleNamespace

import msgspec
import pytest

from kvstore.base.errors import Invalid, Unavailable
from kvstore.server.placement.execution.split_point import SAMPLE_KEYS_MIN, find_balance, find_middle, measure_left
from kvstore.server.resources.long_work import LongWork
from kvstore.server.state.key_groups import is_legal_cut
from kvstore.storage.protocol import Record, StateStore
from tests.server.state.fake_store import FakeStore
from tests.server.state.machine import PREFIX, descriptor


def filled(sizes: dict[bytes, int]) -> StateStore:
    store = FakeStore()
    for key, size in sizes.items():
        store.put(PREFIX + key, Record(b"v" * size, 1, 1, 1))
    return store  # type: ignore[return-value]


def total(sizes: dict[bytes, int]) -> int:
    return sum(len(PREFIX) + len(key) + size for key, size in sizes.items())


def best_distance(sizes: dict[bytes, int]) -> int:
    """The distance from the middle to the nearest legal split point with keys on both sides."""
    half = total(sizes) // 2
    keys = sorted(sizes)
    distances = []
    for first in keys[1:]:
        group_free = [cut for cut in (first, first[: first.find(b"}") + 1]) if is_legal_cut(cut) and cut > keys[0]]
        left = [total({key: sizes[key] for key in keys if key < cut}) for cut in group_free]
        distances += [abs(half - one) for one in left if one]
    return min(distances)


@pytest.mark.parametrize("seed", range(40))
async def test_cut_is_the_nearest_to_the_middle(seed: int) -> None:
    rng = random.Random(seed)
    sizes: dict[bytes, int] = {}
    for _ in range(rng.choice((2, 5, 40, 900))):
        plain = b"%04d" % rng.randrange(10_000)
        grouped = b"{g%d}/%d" % (rng.randrange(6), rng.randrange(1_000))
        sizes[rng.choice((plain, grouped, b"x" + grouped))] = rng.choice((0, 10, 400, 3_000))
    sizes |= {b"a": 5, b"z": 5}
    store = filled(sizes)
    cut = await find_middle(store, descriptor(), total(sizes), LongWork().next_step)
    assert is_legal_cut(cut.key[4:])
    left = {key: size for key, size in sizes.items() if PREFIX + key < cut.key}
    assert left
    assert len(left) < len(sizes)
    assert total(left) == cut.left_bytes == await measure_left(store, descriptor(), cut.key, 0, LongWork().next_step)
    assert abs(total(sizes) // 2 - cut.left_bytes) == best_distance(sizes)
    assert cut.key[4:-1] <= max(left), "a shorter prefix would separate the halves"


@pytest.mark.parametrize(
    ("left", "right", "cut"),
    [
        ("session/1f2e", "session/2a3b", "session/2"),
        ("a", "a/b", "a/"),
        ("{a}z", "{b}a", "{b"),
        ("é1", "ü1", "ü"),
    ],
)
async def test_the_cut_is_the_shortest_prefix_in_whole_characters(left: str, right: str, cut: str) -> None:
    sizes = {left.encode(): 10, right.encode(): 10}
    found = await find_middle(filled(sizes), descriptor(), total(sizes), LongWork().next_step)
    assert found.key[4:] == cut.encode() == find_balance(list(sizes) * SAMPLE_KEYS_MIN, descriptor())


@pytest.mark.parametrize("believed", [0, 1, 10**9])
async def test_a_wrong_estimate_of_the_size_still_gives_a_cut(believed: int) -> None:
    """`data_bytes` is an estimate once a shard has been split."""
    sizes = {b"k%03d" % number: 100 for number in range(500)}
    cut = await find_middle(filled(sizes), descriptor(), believed, LongWork().next_step)
    assert cut.left_bytes > 0
    if believed > 1:
        assert abs(cut.left_bytes - total(sizes) // 2) < 200


@pytest.mark.parametrize(
    "keys",
    [[], [b"one"], [b"{g}/%d" % number for number in range(50)], [b"{g}"], [b"{g}", b"{g}/"]],
)
async def test_shard_that_cannot_be_divided(keys: list[bytes]) -> None:
    sizes = dict.fromkeys(keys, 100)
    for believed in (0, total(sizes), 10 * total(sizes)):
        with pytest.raises(Invalid, match="one key"):
            await find_middle(filled(sizes), descriptor(), believed, LongWork().next_step)


async def test_large_group_at_either_end() -> None:
    group = {b"{g}/%03d" % number: 100 for number in range(300)}
    for small in ({b"a": 1}, {b"~": 1}):
        cut = await find_middle(filled(group | small), descriptor(), total(group | small), LongWork().next_step)
        assert cut.key == PREFIX + (b"{" if b"a" in small else b"~")


def asked(rng: random.Random, busy: list[bytes], part: float, count: int = 256) -> list[bytes]:
    """Sample requested keys from a shard of 1,000. The fraction `part` of the requests goes to the `busy` keys."""
    return [rng.choice(busy) if rng.random() < part else b"k%03d" % rng.randrange(1_000) for _ in range(count)]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("first", [0, 500, 950])
def test_a_hot_range_is_cut_in_its_own_middle(seed: int, first: int) -> None:
    """90% of the load is on 5% of the keys."""
    rng = random.Random(seed)
    busy = [b"k%03d" % number for number in range(first, first + 50)]
    cut = find_balance(asked(rng, busy, 0.9), descriptor())
    later = asked(rng, busy, 0.9, count=10_000)
    assert 0.35 < sum(key < cut for key in later) / len(later) < 0.65


@pytest.mark.parametrize("seed", range(20))
def test_no_cut_parts_a_busy_group(seed: int) -> None:
    rng = random.Random(seed)
    busy = [b"k5{%d}/%d" % (group, number) for group in range(4) for number in range(30)]
    cut = find_balance(asked(rng, busy, 0.9), descriptor())
    assert is_legal_cut(cut)
    assert cut in {b"k5{%d" % group for group in range(1, 4)}


@pytest.mark.parametrize(
    ("busy", "named"), [([b"k500"], "'k500'"), ([b"k000"], "'k000'"), ([b"{g}/%d" % one for one in range(99)], "'{g}'")]
)
def test_one_hot_key_or_group_is_no_reason_to_split(busy: list[bytes], named: str) -> None:
    with pytest.raises(Invalid, match=f"key group {named} receives 9"):
        find_balance(asked(random.Random(1), busy, 0.95), descriptor())


def test_a_hot_key_that_leaves_enough_is_set_apart() -> None:
    cut = find_balance(asked(random.Random(1), [b"k999"], 0.6), descriptor())
    assert b"k990" < cut <= b"k999"


def test_keys_written_in_ascending_order_are_no_reason_to_split() -> None:
    """The left half would receive no further requests."""
    with pytest.raises(Invalid, match="moves through"):
        find_balance([b"k%06d" % number for number in range(256)], descriptor())


def test_a_load_is_not_divided_before_enough_is_known_of_it() -> None:
    """Sampled keys that left the shard in its last split do not count."""
    mine = asked(random.Random(1), [b"k1"], 0.0)
    with pytest.raises(Unavailable):
        find_balance(mine[: SAMPLE_KEYS_MIN - 1], descriptor())
    half = msgspec.structs.replace(descriptor(), end=PREFIX + b"k5")
    assert b"k150" < find_balance(mine, half) < b"k350"
    with pytest.raises(Unavailable):
        find_balance(mine, msgspec.structs.replace(descriptor(), end=PREFIX + b"k05"))


@pytest.mark.parametrize("suffix", [b"x" * 3_000, b"{" + b"x" * 3_000 + b"}"], ids=["plain", "group"])
async def test_long_keys_split_at_a_prefix(suffix: bytes) -> None:
    sizes = {suffix[:479] + first + suffix + last: 10 for first in (b"a", b"b") for last in (b"1", b"2")}
    cut = await find_middle(filled(sizes), descriptor(), total(sizes), LongWork().next_step)
    assert cut.key[4:] == suffix[:479] + b"b" == find_balance(list(sizes) * SAMPLE_KEYS_MIN, descriptor())
    assert cut.left_bytes == total(sizes) // 2
    with pytest.raises(Invalid, match="first 480 bytes"):
        await find_middle(filled({suffix + b"1": 1, suffix + b"2": 1}), descriptor(), 6_000, LongWork().next_step)


async def test_a_search_gets_its_share_of_a_busy_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests take 40 ms of every iteration, and a page 1 ms. With one page per slice, this would take 19 s."""
    sizes = {b"k%04d" % number: 91 for number in range(8_000)}
    store, now, loop = filled(sizes), 0.0, asyncio.get_running_loop()

    def requests() -> None:
        nonlocal now, busy
        now += 0.04
        busy = loop.call_soon(requests)

    def page(*args, read=store.page, **options):
        nonlocal now
        now += 0.001
        return read(*args, **options)

    monkeypatch.setattr("kvstore.server.placement.execution.split_point.SLICE_KEYS", 25)
    monkeypatch.setattr(store, "page", page)
    busy = loop.call_soon(requests)
    cut = await find_middle(store, descriptor(), total(sizes), LongWork(lambda: now).slices(0).pause)
    busy.cancel()
    assert cut.key == PREFIX + b"k4" and now < 3


async def test_a_slow_search_ends_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = {b"k%04d" % number: 91 for number in range(8_000)}
    store, now = filled(sizes), 0.0

    async def busy_loop() -> None:
        nonlocal now
        now += 0.5

    async def left_of(key: bytes) -> int:
        return await measure_left(store, descriptor(), PREFIX + key, total(sizes), busy_loop)

    with monkeypatch.context() as patch:
        patch.setattr("kvstore.server.placement.execution.split_point.SLICE_KEYS", 25)
        patch.setattr(asyncio, "get_running_loop", lambda: SimpleNamespace(time=lambda: now))
        cut = await find_middle(store, descriptor(), total(sizes), busy_loop)
        assert now < 60
        assert 100_000 < cut.left_bytes == 100 * int(cut.key[5:].ljust(4, b"0")) < 400_000
        assert [await left_of(key) for key in (b"k0100", b"k7900", b"k3000")] == [10_000, 790_000, 400_000]
