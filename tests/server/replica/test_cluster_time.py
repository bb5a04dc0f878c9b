"""Cluster time follows the majority of nodes, even if one clock is an hour fast.

Uses a table of clocks, then a cluster on virtual time in which the fast node restarts and leads.
"""

import asyncio

import pytest

from kvstore.base.time_corrections import UNCORRECTED
from kvstore.operations import Put
from kvstore.server.multiraft.health.abdication import Abdication
from kvstore.server.replica.cluster_time import CLOCKS_MAX, ClusterTime
from kvstore.server.state.stamp import JUMP_MS
from kvstore.wire.stream import Results
from tests.server.replica.splits import mutate_shard
from tests.server.replica.world import SHARD, World, simulated

HOUR = 3_600_000
WALL = 1_700_000_000_000


class ClockAt:
    def __init__(self, wall: int) -> None:
        self.wall, self.boot = wall, 5_000

    def wall_ms(self) -> int:
        return self.wall

    def boot_ms(self) -> int:
        return self.boot

    def perf(self) -> float:
        return self.boot / 1_000


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        pytest.param(HOUR, [], HOUR, id="nobody else is known"),
        pytest.param(HOUR, [0], 0, id="two differ: the slower one"),
        pytest.param(0, [HOUR], 0, id="and so it is the other way round"),
        pytest.param(HOUR, [0, 20], 20, id="one of three is fast"),
        pytest.param(-HOUR, [0, 20], 0, id="one of three is slow"),
        pytest.param(5, [HOUR, -HOUR], 5, id="this one is between them"),
        pytest.param(HOUR, [0, 10, 20, HOUR], 20, id="two of five"),
    ],
)
def test_the_time_is_that_of_most(own: int, others: list[int], expected: int) -> None:
    clock = ClockAt(WALL + own)
    time = ClusterTime(clock)
    for number, other in enumerate(others):
        time.on_peer_clock(f"n{number}", WALL + other)
    assert time.wall_ms() - WALL == expected


def test_it_continues_without_reports() -> None:
    clock = ClockAt(WALL + HOUR)
    time = ClusterTime(clock)
    time.on_peer_clock("a", WALL)
    time.on_peer_clock("b", WALL)
    clock.boot += 10_000
    assert time.wall_ms() == WALL + 10_000


def test_a_silent_node_does_not_count() -> None:
    time = ClusterTime(ClockAt(WALL))
    time.on_peer_clock("old", WALL - HOUR)
    time.on_peer_clock("old", 0)
    assert time.wall_ms() == WALL


def test_the_clocks_are_bounded() -> None:
    time = ClusterTime(ClockAt(WALL))
    for number in range(2 * CLOCKS_MAX):
        time.on_peer_clock(f"n{number}", WALL - HOUR if number < CLOCKS_MAX else WALL + 7)
    assert time.wall_ms() == WALL + 7


@simulated
async def test_a_leader_whose_clock_is_an_hour_fast_since_its_start_forgets_no_answer() -> None:
    """Otherwise a retry, such as a REST request with an Idempotency-Key, would be executed twice."""
    async with World() as world:
        leader = await world.leader()
        first = await leader.mutate(Put(1, b"k", b"v"), session=b"s" * 16)
        assert isinstance(first, Results)
        fast = world.others(leader)[0]
        await fast.crash()
        fast.clock_ahead_ms = HOUR
        await fast.boot()
        await world.until(lambda: fast.replica.raw.status().commit == leader.replica.raw.status().commit)
        leader.replica.raw.transfer_leader(fast.replica.replica_id)
        leader.multiraft.mark(leader.replica)
        await world.until(lambda: world.leaders() == [fast])
        assert isinstance(await fast.put(b"another", b"v"), Results)  # timestamped by the fast node
        again = await fast.mutate(Put(1, b"k", b"v"), session=b"s" * 16)
        assert isinstance(again, Results)
        assert again.results == first.results


@pytest.mark.parametrize(("old_ahead", "new_ahead"), [(HOUR, 0), (0, -HOUR), (HOUR, -HOUR), (-HOUR, HOUR)])
@simulated
async def test_a_first_write_is_accepted_by_the_next_leader(
    old_ahead: int, new_ahead: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A retry keeps the `issued_at` that the old leader's node gave the client."""
    monkeypatch.setattr(Abdication, "hand_over", lambda *_: False)  # as before the node notices its wrong clock
    async with World() as world:
        old = await world.leader()
        new = world.others(old)[0]
        for _ in range(3):  # from then on, each replica has a bound on its clock
            assert isinstance(await old.put(b"k", b"v"), Results)
            await asyncio.sleep(2.5)
        monkeypatch.setattr(old.environment.clock, "_ahead_ms", old_ahead)
        monkeypatch.setattr(new.environment.clock, "_ahead_ms", new_ahead)
        await asyncio.sleep(30)
        issued_at = old.router.stamp_ms()
        old.replica.raw.transfer_leader(new.replica.replica_id)
        old.multiraft.mark(old.replica)
        await world.until(lambda: world.leaders() == [new])
        put = Put(1, b"k", b"w")
        answer = await mutate_shard(new, put, shard=SHARD, version=1, session=b"s" * 16, issued_at=issued_at)
        assert isinstance(answer, Results)
        assert answer.results == [4]


def test_a_client_cannot_move_the_time_past_that_of_most_nodes() -> None:
    assert ClusterTime(ClockAt(WALL)).for_writes(WALL, WALL + HOUR) == WALL


def test_the_time_for_clients_has_not_expired_in_a_shard_that_is_ahead() -> None:
    assert ClusterTime(ClockAt(WALL)).for_clients(UNCORRECTED.last, [WALL], WALL + HOUR) == WALL + HOUR - 300_000


@pytest.mark.parametrize(
    ("ahead", "expected"),
    [(-HOUR, WALL - HOUR), (-JUMP_MS, WALL), (250, WALL), (JUMP_MS, WALL), (JUMP_MS + 1, WALL + JUMP_MS + 1)],
)
def test_errors_in_measuring_the_peers_do_not_move_a_first_stamp(ahead: int, expected: int) -> None:
    time = ClusterTime(ClockAt(WALL))
    for node in ("n2", "n3"):
        time.on_measured(node, node, WALL + ahead)
    assert time.for_first_stamp() == expected


@pytest.mark.parametrize(
    ("others", "corrected"),
    [
        ({"b": -HOUR}, 0),  # a tie
        ({"b": -HOUR, "c": -HOUR + 5}, -HOUR + 5),
        ({"b": HOUR, "c": HOUR + 5}, HOUR),
        ({"b": -HOUR, "c": HOUR}, 0),
        ({"b": -900, "c": -900}, 0),
        ({"b": -HOUR, "c": -HOUR, "d": 0}, 0),
        ({"b1": HOUR, "b2": HOUR, "b3": HOUR, "c": 0}, 0),  # the first letter is the host
        ({"a2": 0, "a3": 0, "b": -HOUR, "c": -HOUR}, -HOUR),
    ],
)
def test_only_most_hosts_correct_the_local_clock(others, corrected):
    time = ClusterTime(ClockAt(WALL), host="a")
    for node, ahead in others.items():
        time.on_measured(node, node[0], WALL + ahead)
    assert (time.clock.wall_ms(), time.offset_ms()) == (WALL + corrected, -corrected)


def test_neither_former_peers_nor_unmeasured_clocks_correct_it():
    time = ClusterTime(ClockAt(WALL))
    for node in "bc":
        time.on_peer_clock(node, WALL + HOUR)
    assert time.offset_ms() == 0
    for node in "bc":
        time.on_measured(node, "", WALL + HOUR)
    assert time.offset_ms() == -HOUR
    time.keep_only(["b"])
    assert time.offset_ms() == 0
