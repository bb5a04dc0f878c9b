"""Arguments that are easy to get wrong are refused before anything is written."""

import asyncio
import pickle
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from yarl import URL

from kvstore.client import Client, DeleteRange, Invalid, InvalidEndpoint, KVError, SyncClient
from kvstore.client.connection import parse_address
from tests.client.fake_cluster import Act, Cluster
from tests.client.hosting import served_in_a_thread

Call = Callable[..., Any]


@pytest.fixture(params=["sync", "async"])
def call(request: pytest.FixtureRequest) -> Iterator[Call]:
    """Calls a client method by name."""
    with served_in_a_thread(Cluster(1)) as addresses:

        def blocking(method: str, *arguments: Any, **options: Any) -> Any:
            with SyncClient(addresses, timeout=60) as kv:
                return getattr(kv, method)(*arguments, **options)

        async def awaiting(method: str, *arguments: Any, **options: Any) -> Any:
            async with Client(addresses, timeout=60) as kv:
                return await getattr(kv, method)(*arguments, **options)

        yield blocking if request.param == "sync" else lambda *a, **k: asyncio.run(awaiting(*a, **k))


def test_a_string_is_not_a_sequence(call: Call) -> None:
    for text in ("xy", b"xy", bytearray(b"xy"), ""):
        for method in ("get_many", "put_many", "batch"):
            with pytest.raises(Invalid if method == "batch" else TypeError):
                call(method, text)
    for items in (("id", "42"), [b"id"], [{"key": "a", "value": "b"}], [{"a", "b"}]):
        with pytest.raises(TypeError, match="key, value"):
            call("put_many", items)
    assert call("scan_page").items == []
    assert call("put_many", [["a", "1"], ("b", "2")]) == [1, 2]


def test_a_call_on_many_keys_raises_if_one_fails(call: Call) -> None:
    with pytest.raises(Invalid, match="1 of 3 keys failed; at index 1: the key is empty") as caught:
        call("put_many", [("a", "1"), ("", "2"), ("c", "3")])
    assert (caught.value.outcome, list(map(type, caught.value.detail))) == ("unknown", [int, Invalid, int])
    assert caught.value.detail[1].outcome == "failed"
    with pytest.raises(Invalid) as caught:
        call("put_many", {"": "2"})
    assert caught.value.outcome == "failed"
    with pytest.raises(Invalid) as caught:
        call("get_many", ["c", "b", ""])
    copied = pickle.loads(pickle.dumps(caught.value))
    assert (str(copied), copied.outcome, copied.detail[:2]) == (str(caught.value), "failed", [b"3", None])
    assert list(map(type, call("put_many", {"": "1", "a": "2"}, return_exceptions=True))) == [Invalid, int]
    assert list(map(type, call("get_many", ["", "a"], return_exceptions=True))) == [Invalid, bytes]


def test_a_failure_in_an_early_part_of_put_many_does_not_hide_the_rest(call: Call, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.client.sync.MANY_WINDOW", 2)
    with pytest.raises(Invalid, match="1 of 5 keys") as caught:
        call("put_many", ((key, "v") for key in ("", "a", "b", "c", "d")))
    assert caught.value.detail[1:] == [1, 2, 3, 4]


def test_a_blocking_put_many_sends_no_further_part_in_an_outage(monkeypatch) -> None:
    monkeypatch.setattr("kvstore.client.sync.MANY_WINDOW", 2)
    cluster = Cluster(1)
    cluster.script = lambda node, frame: Act.HANG
    with served_in_a_thread(cluster) as addresses, SyncClient(addresses) as kv, pytest.raises(KVError) as caught:
        kv.put_many(dict.fromkeys("abcde", "v"), timeout=0.05)
    assert [error.message.startswith("not sent, because") for error in caught.value.detail] == [False] * 2 + [True] * 3


def test_deleting_everything(call: Call) -> None:
    call("put", "a", "1")
    for options in ({}, {"all": False}, {"all": True, "prefix": "b"}, {"all": True, "start": ""}):
        with pytest.raises(Invalid):
            call("delete_range", **options)
    for options in ({"all": "false"}, {"start": 0, "end": 0}, {"prefix": []}):
        with pytest.raises(TypeError):
            call("delete_range", **options)
    assert call("delete_range", all=True) == 1


def test_an_empty_prefix_or_bound_deletes_nothing(call: Call) -> None:
    call("put_many", dict.fromkeys("abc", "1"))
    for options in (
        {"prefix": ""},
        *({"start": start, "end": end} for start, end in (("", ""), ("", "b"), ("b", b""), ("", None), (None, None))),
        {"start": "b"},
        {"end": "b"},
    ):
        with pytest.raises(Invalid):
            call("delete_range", **options)
        with pytest.raises(Invalid):
            call("transact", lambda txn, options=options: txn.delete_range(**options))
    for bounds in ((b"", b""), (b"b", b""), (b"", b"b")):
        with pytest.raises(Invalid, match="empty"):
            call("txn", [], [DeleteRange(0, *bounds)])
        with pytest.raises(Invalid, match="empty"):
            call("txn", [], [], [DeleteRange(0, *bounds)])
    assert [call("delete_range", None, "b"), call("delete_range", "c", None)] == [1, 1]
    assert call("get_many", list("abc")) == [None, b"1", None]


@pytest.mark.parametrize(
    "endpoints",
    ["a", "a:0", "a b:1", "a:1/v1", "::1:1", "[x]:1", "a?b:1", "a..b:1", "ftp://a:1", "", None, b"a:1", ("a", 1)],
)
def test_malformed_endpoints(endpoints: Any) -> None:
    for kind in (Client, SyncClient):
        with pytest.raises(InvalidEndpoint, match="endpoint"):
            kind(endpoints)


def test_random_endpoints_are_refused_or_make_a_url() -> None:
    rng = random.Random(1)
    parts = ["http://", "node", ":7", ":7", "[::1]", *"[]:/.@?#%-_ 9é\0\n"]
    accepted = 0
    for _ in range(20_000):
        try:
            address = parse_address("".join(rng.choices(parts, k=rng.randint(1, 6))))
        except InvalidEndpoint:
            continue
        url = URL(f"ws://{address}/v1/stream")
        assert (url.port, url.path) == (int(address.rpartition(":")[2]), "/v1/stream")
        accepted += 1
    assert accepted > 100
