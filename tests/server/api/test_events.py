"""The dashboard's event feed: no work without subscribers, one snapshot shared by all, limits, and shutdown.

The tests read the stream message by message from a real server with a fake backend.
"""

import asyncio
import itertools
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest

from kvstore.base.documents import Event
from kvstore.base.errors import Unavailable
from kvstore.base.shards import Route
from kvstore.server.admin.monitoring.event_log import Kind, Level
from kvstore.server.api.dashboard import events
from kvstore.server.api.dashboard.events import SUBSCRIBERS_MAX, WAITING_MAX, Subscriber
from kvstore.server.api.dashboard.snapshot import MapMaker, RateMeter, add_up, heat, quantile_ms
from kvstore.wire.stream import Routes
from tests.server.api.conftest import Serve, Served
from tests.server.api.sample_cluster import SampleCluster

N1, N2 = f"{1:032x}", f"{2:032x}"
BOUNDS = [0.001, 0.01, 0.1]


def pulse(seconds: int, *, boot: str = "b", operations: int = 0) -> dict[str, Any]:
    counts = [0, operations, 0, 0]
    rest = {"uptime_ms": 5, "clock_ms": 0, "leaders": 1, "replicas": 2, "failed": [], "damaged": []}
    return {
        "boot": boot, "at_ms": seconds * 1_000, "reads": 3 * operations, "writes": operations, "commit": counts,
        "fsync": counts, "stall": counts, "bounds": BOUNDS, "disk_full": False, **rest,
    }  # fmt: skip


class Stream:
    """The event stream of one dashboard page."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response

    async def next(self, wanted: str) -> dict[str, Any]:
        """Return the next event with this name. Raises EOFError when the stream ends."""
        async with asyncio.timeout(5):
            while True:
                name = ""
                while line := (await self._response.content.readline()).decode().rstrip("\n"):
                    field, _, value = line.partition(": ")
                    if field == "event":
                        name = value
                    elif field == "data" and name == wanted:
                        document: dict[str, Any] = json.loads(value)
                        return document
                if self._response.content.at_eof():
                    raise EOFError


@asynccontextmanager
async def looking(api: Served) -> AsyncIterator[Stream]:
    async with api.http.get(f"{api.url}/v1/events") as response:
        assert response.status == 200, await response.read()
        assert response.content_type == "text/event-stream"
        yield Stream(response)


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the update intervals, so that no test waits a full second."""
    monkeypatch.setattr(events, "BEAT_SECONDS", 0.02)
    monkeypatch.setattr(events, "MAP_SECONDS", 0.005)


@pytest.mark.usefixtures("quick")
async def test_a_page_gets_hello_map_and_beats(start: Serve) -> None:
    api: Served = await start(cuts=(b"m\xff",))
    seconds = itertools.count()

    def pulses() -> dict[str, Any]:
        at = next(seconds)
        return {N1: pulse(at, operations=at * 100) | {"loads": [[3, 5, 6]]}, N2: None}

    api.admin.observation.take_pulses = pulses
    api.admin.observation.taken = {
        "driver": "n1",
        "ready": True,
        "nodes": {N1: {"draining": True, "disk_full": False, "capacity_bytes": 100, "used_bytes": 40}},
        "shards": {"id": [3, 1], "data_bytes": [7, 1], "reads": [1, 1], "writes": [1, 1]},
        "operators": [{"id": 1}],
    }
    async with looking(api) as stream:
        hello = await stream.next("hello")
        assert (hello["node"], hello["cluster"], hello["writes"], hello["events"]) == ("n1", "c0ffee", False, [])
        shards = await stream.next("map")
        assert shards["keyspaces"] == {"1": "default"}
        assert shards["nodes"] == ["n1"]
        assert shards["shards"] == [
            [2, 1, "", "m\xff", 1, 1, 5, 0, [0], []],
            [3, 1, "m\xff", "", 1, 1, 5, 0, [0], []],
        ]
        first, beat = await stream.next("beat"), await stream.next("beat")
    assert (first["reads"], first["p99_ms"]) == (None, None), "one pulse makes no rate"
    assert (beat["reads"], beat["writes"]) == (300.0, 100.0)
    assert 1.0 < beat["p50_ms"] < beat["p99_ms"] <= 10.0
    assert (beat["driver"], beat["driver_error"], beat["version"]) == ("n1", "", shards["version"])
    assert beat["heat"] == {"data_bytes": [0, 7], "reads": [0, 5], "writes": [0, 6]}
    one, other = beat["nodes"]
    assert (one["name"], one["answers"], one["draining"], one["used_bytes"]) == ("n1", True, True, 40)
    assert (other["name"], other["answers"], other["state"], other["reads"]) == ("n2", False, "dead", None)


@pytest.mark.usefixtures("quick")
async def test_a_change_of_routes_is_a_map_at_once(api: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "BEAT_SECONDS", 60.0)
    api.router.wait_seconds_max = 60.0
    async with looking(api) as stream:
        assert (await stream.next("map"))["version"] == 3
        await stream.next("beat")
        api.router.change_routes()
        assert (await stream.next("map"))["version"] == 4


async def test_a_late_subscriber_gets_the_current_map(api: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "BEAT_SECONDS", 60.0)
    monkeypatch.setattr(events, "MAP_SECONDS", 60.0)
    async with looking(api) as stream:
        await stream.next("beat")
        api.router.change_routes()
        async with looking(api) as later:
            assert (await later.next("map"))["version"] == 4
        assert (await stream.next("map"))["version"] == 4


@pytest.mark.usefixtures("quick")
async def test_events_are_reported_once_and_kept_for_later_subscribers(api: Served) -> None:
    def event(number: int) -> Event:
        return Event(number=number, at_ms=5, kind=Kind.LEADER, level=Level.INFO, text="t", node="", shards=[2], count=1)

    reported = api.admin.observation.recorded
    reported.append(event(1))
    async with looking(api) as stream:
        assert [one["number"] for one in (await stream.next("hello"))["events"]] == [1]
        assert (await stream.next("beat"))["events"] == []
        reported.append(event(2))
        seen: list[dict[str, Any]] = []
        while not seen:
            seen = (await stream.next("beat"))["events"]
        assert (seen[0]["number"], seen[0]["kind"], seen[0]["level"], seen[0]["shards"]) == (2, "leader", "info", [2])
        assert (await stream.next("beat"))["events"] == []
        async with looking(api) as later:
            hello = await later.next("hello")
            assert [one["number"] for one in hello["events"]] == [1, 2]
            assert hello["series"], "what the charts showed to others"


@pytest.mark.usefixtures("quick")
async def test_nothing_is_polled_without_a_subscriber(api: Served) -> None:
    observation = api.admin.observation
    assert observation.asked == 0
    async with looking(api) as stream:
        await stream.next("beat")
        async with looking(api) as other:
            await other.next("beat")
            asked = observation.asked
            assert [(await one.next("beat"))["version"] for one in (stream, other)] == [3, 3]
            assert observation.asked <= asked + 3, "both get the same events"
    await asyncio.wait([task for task in asyncio.all_tasks() if task.get_name() == "events"], timeout=5)
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "events"]


@pytest.mark.usefixtures("quick")
async def test_without_the_driver_the_page_continues(api: Served) -> None:
    api.admin.observation.fail = Unavailable("no leader of shard 1 is known")
    async with looking(api) as stream:
        beat = await stream.next("beat")
    assert (beat["driver"], beat["driver_error"]) == (None, "no leader of shard 1 is known")
    assert beat["heat"] == {"data_bytes": [0], "reads": [0], "writes": [0]}
    assert [node["name"] for node in beat["nodes"]] == ["n1", "n2"]


@pytest.mark.usefixtures("quick")
async def test_pages_are_bounded(api: Served) -> None:
    streams = [looking(api) for _ in range(SUBSCRIBERS_MAX)]
    for stream in streams:
        await stream.__aenter__()
    problem = await api.problem("GET", "/v1/events")
    assert (problem["status"], problem["code"]) == (429, "OVERLOADED")
    await streams.pop().__aexit__(None, None, None)
    async with asyncio.timeout(5):
        while (await api.call("HEAD", "/healthz"))[0].status != 200:
            pass
        while True:
            async with api.http.get(f"{api.url}/v1/events") as response:
                if response.status == 200:
                    break
    for stream in streams:
        await stream.__aexit__(None, None, None)


async def test_a_subscriber_that_does_not_read_is_disconnected() -> None:
    cut: list[str] = []
    subscriber = Subscriber([b"hello"], lambda: cut.append("slow"))
    for _ in range(WAITING_MAX - 1):
        subscriber.put(b".")
    assert not cut
    subscriber.put(b"one too many")
    assert cut == ["slow"]
    assert await subscriber.take() == b""


@pytest.mark.usefixtures("quick")
async def test_a_stopping_node_ends_the_streams(start: Serve) -> None:
    api: Served = await start()
    async with looking(api) as stream:
        await stream.next("beat")
        async with asyncio.timeout(2):
            await api.runner.cleanup()
            with pytest.raises(EOFError):
                while True:
                    await stream.next("beat")


async def test_only_a_plain_request_is_answered(api: Served) -> None:
    assert (await api.problem("GET", "/v1/events?x=1"))["code"] == "INVALID"
    response, _ = await api.call("HEAD", "/v1/events")
    assert response.status == 405


# -- the arithmetic ----------------------------------------------------------------------------------------------------


def test_rates_need_two_pulses_of_one_process() -> None:
    meter = RateMeter()
    assert meter.take("n", pulse(1, operations=10)).reads is None
    assert meter.take("n", pulse(3, operations=30)).reads == 30.0
    assert meter.take("n", pulse(4, boot="another", operations=0)).reads is None
    assert meter.take("n", None).reads is None
    assert meter.take("n", pulse(5, boot="another", operations=5)).reads is None, "it was away in between"
    assert meter.take("n", {}).reads is None, "it knows no pulse"


@pytest.mark.parametrize(
    ("counts", "fraction", "expected"),
    [
        ([0, 0, 0, 0], 0.5, None),
        ([10, 0, 0, 0], 0.5, 0.5),
        ([0, 10, 0, 0], 0.5, 5.5),
        ([0, 0, 0, 3], 0.99, 100.0),
        ([5, 5, 0, 0], 0.5, 1.0),
    ],
)
def test_quantiles(counts: list[int], fraction: float, expected: float | None) -> None:
    assert quantile_ms(counts, BOUNDS, fraction) == expected


def test_histograms_add_up() -> None:
    assert add_up([(1, 2), (), (3, 4)]) == [4, 6]
    assert add_up([]) == []


def test_heat_is_in_the_maps_order() -> None:
    census = {"shards": {"id": [4, 2], "data_bytes": [40, 20], "reads": [1, 2], "writes": [3, 4]}}
    pulses = [{"loads": [[4, 1, 3], [2, 2, 4]]}]
    assert heat([2, 3, 4], census, pulses) == {"data_bytes": [20, 0, 40], "reads": [2, 0, 1], "writes": [4, 0, 3]}


def test_loads_come_from_the_leaders_that_answer() -> None:
    census = {"shards": {"id": [4, 2], "data_bytes": [40, 20], "reads": [1, 2], "writes": [3, 4]}}
    pulses = [{"loads": [[2, 8, 9]]}, None, {"loads": []}]
    assert heat([2, 4], census, pulses) == {"data_bytes": [20, 40], "reads": [8, 0], "writes": [9, 0]}
    assert heat([2, 4], {}, pulses) == {"data_bytes": [0, 0], "reads": [8, 0], "writes": [9, 0]}


@pytest.mark.usefixtures("quick")
async def test_running_operators_end_with_their_driver(api: Served) -> None:
    observation = api.admin.observation
    observation.taken = SampleCluster().census() | {"operators": [{"state": "running"}, {"state": "done"}]}
    async with looking(api) as stream:
        assert len((await stream.next("beat"))["operators"]) == 2
        observation.fail = Unavailable("no leader of shard 1 is known")
        while (beat := await stream.next("beat"))["driver"]:
            pass
    assert beat["operators"] == [{"state": "done"}]


def test_maps_rebuild_what_has_changed() -> None:
    """An incrementally rebuilt map equals one built from scratch for the same routes."""
    old = [Route(shard, 1, b"%d" % shard, b"", 1, 1, 5, "n1", None, (("n1", "", 1), ("n2", "", 2))) for shard in (2, 3)]
    new = [old[0], Route(4, 1, b"\xff", b"", 1, 1, 6, None, None, (("n3", "", 1),))]
    maker = MapMaker()
    maker.make(Routes(0, 7, {"default": 1}, old))
    made = maker.make(Routes(0, 8, {"default": 1}, new))
    assert (made["version"], made["nodes"]) == (8, ["n1", "n2", "n3"])
    assert made["shards"] == [
        (2, 1, "2", "", 1, 1, 5, 0, [0], [1]),
        (4, 1, "\xff", "", 1, 1, 6, -1, [2], []),
    ]
