"""The watch endpoint over a scripted source: encoding, token frequency, backpressure and shutdown."""

import asyncio
import json
import random
from base64 import b64decode

import pytest

from kvstore.base.errors import Compacted, Invalid
from kvstore.base.limits import TTL_MS_MAX
from kvstore.server.api.rest import watch
from kvstore.server.api.rest.arguments import ttl_in
from kvstore.server.api.rest.watch import WatchEncoder
from kvstore.testing.polling import until
from tests.server.api.fake_watch import FakeSource, next_event, parse
from tests.server.api.stream_sockets import WAIT_SECONDS

WATCH = "/v1/watch/default"


def test_any_bytes_survive_and_cannot_forge_a_message():
    rng, source = random.Random(1), FakeSource()
    encoder = WatchEncoder(source.token, previous=False, progress=False, all_ids=False)
    parts = [b"\n\n", b"\r", b"id: x", b"\xff", b"\0", b'"', "\u2028".encode()]
    for _ in range(200):
        data = b"".join(rng.choices(parts, k=4))
        (event,) = source.put(data, data)
        (one,) = parse(b"".join(encoder.chunks([event])))
        assert one["id"] == event.token
        for name in ("key", "value"):
            assert (one[name].encode() if name in one else b64decode(one[f"{name}_base64"])) == data


def test_a_large_value_is_encoded_in_pieces():
    source = FakeSource()
    encoder = WatchEncoder(source.token, previous=False, progress=False, all_ids=False)
    events = [*source.put(b"large", bytes(1_000_000)), *source.put(b"small", b"v")]
    chunks = [(chunk, encoder.is_inside_message) for chunk in encoder.chunks(events)]
    assert max(len(chunk) for chunk, _ in chunks) < 250_000
    assert [inside for _, inside in chunks] == [not chunk.endswith(b"\n\n") for chunk, _ in chunks]
    messages = parse(b"".join(chunk for chunk, _ in chunks))
    assert [(one["id"], one["value"].encode()) for one in messages] == [(one.token, one.value) for one in events]


@pytest.mark.parametrize("all_ids", [False, True])
def test_long_tokens_take_at_most_half_of_the_stream(all_ids):
    source = FakeSource(shards=500)
    encoder = WatchEncoder(source.token, previous=False, progress=False, all_ids=all_ids)
    events = [source.put(b"k", b"v")[0] for _ in range(200)]
    data = b"".join(encoder.chunks(events))
    ids = [(one["id"], event.token) for one, event in zip(parse(data), events, strict=True) if "id" in one]
    assert all(sent == exact for sent, exact in ids)
    assert len(ids) == 200 if all_ids else 0 < len(ids) * len(source.token) <= len(data) / 2
    assert parse(encoder.closing(Compacted()))[0]["id"] == source.token


@pytest.mark.parametrize(("shards", "fits"), [(100, True), (470, True), (475, False)])
async def test_last_event_id_is_exact_or_refused(api, shards, fits):
    source = FakeSource(shards)
    encoder = WatchEncoder(source.token, previous=False, progress=False, all_ids=False)
    messages = parse(encoder.opening() + b"".join(encoder.chunks(source.put(b"k", b"v"))))
    last_id = [one["id"] for one in messages if "id" in one][-1]
    async with api.http.get(api.url + WATCH, headers={"Last-Event-ID": last_id}) as response:
        assert (response.status, last_id == source.token) == ((200, True) if fits else (400, False))


def test_any_ttl_text_is_in_range_or_invalid():
    assert [ttl_in({"ttl": text}) for text in (b"1.1", b".0011", b"1e-30", b"2E3")] == [1_100, 2, 1, 2_000_000]
    rng = random.Random(2)
    for _ in range(2_000):
        text = b"".join(rng.choices([b"0", b"9", b"999", b".", b"e", b"-", b"nan", b"_", b"\xff"], k=rng.randrange(5)))
        try:
            assert 0 < ttl_in({"ttl": text}) <= TTL_MS_MAX
        except Invalid:
            continue


async def test_an_error_is_the_last_event(api):
    async with api.http.get(api.url + WATCH) as response:
        (source,) = api.router.sources
        source.put(b"k", b"v")
        source.queue.put_nowait(Compacted())
        opening, put, error = parse(await response.read())
    assert opening["id"] != put["id"] == error["id"]
    assert (error["event"], error["code"], source.closed) == ("error", "COMPACTED", True)


async def test_streams_are_limited_and_a_departed_client_frees_its_place(start, monkeypatch):
    monkeypatch.setattr(watch, "CONNECTIONS_SHARE", 1.5 / watch.budget_for(watch.open_files_limit()).clients)
    monkeypatch.setattr(watch, "KEEPALIVE_SECONDS", 0.01)
    api = await start()
    for _ in range(2):
        async with api.http.get(api.url + WATCH, raise_for_status=True):
            assert (await api.problem("GET", WATCH))["code"] == "OVERLOADED"
            assert json.loads((await api.call("GET", "/v1/kv/default"))[1])["items"] == []
        await until(lambda: all(source.closed for source in api.router.sources), seconds=WAIT_SECONDS)


async def test_a_stalled_reader_is_not_buffered_for_and_does_not_delay_shutdown(api):
    async with api.http.get(api.url + WATCH), api.http.get(api.url + WATCH) as reading:
        stalled, value = api.router.sources[0], b"v" * (1 << 20)
        for _ in range(200):
            stalled.put(b"k", value)
        connections = api.runner.server.state.connections
        await until(lambda: any(one.transport.get_write_buffer_size() for one in connections), seconds=WAIT_SECONDS)
        await asyncio.sleep(0.05)
        assert stalled.queue.qsize() > 150
        await api.runner.drain()
        assert all(source.closed for source in api.router.sources)
        assert (await next_event(reading))["code"] == "UNAVAILABLE"
