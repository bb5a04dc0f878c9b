"""Large REST documents: counted while they are decoded, parsed in slices, and metered by keyspace."""

import asyncio
import itertools
import json
import tracemalloc

import msgspec
import pytest
from aiohttp.test_utils import make_mocked_request

from kvstore.base.errors import ShareExceeded, TooLarge
from kvstore.base.limits import MIB, SLICE_SECONDS, Limits
from kvstore.server.api.http.body import BodyReader
from kvstore.server.api.rest.txn import decode_batch, decode_txn
from kvstore.server.resources.long_work import LongWork, finish
from kvstore.server.resources.pool import Pool

CODECS = {"application/json": msgspec.json.encode, "application/msgpack": msgspec.msgpack.encode}


@pytest.mark.parametrize("content_type", CODECS)
@pytest.mark.parametrize(
    ("decode", "document"),
    [
        (decode_batch, {"operations": [{"op": ""}] * 200_000}),
        (decode_txn, {"then": [{}] * 200_000}),
        (decode_txn, {"compare": [{"keys": [{}] * 1_000}] * 400}),
    ],
    ids=["batch", "branch", "nested"],
)
def test_a_huge_count_is_refused_before_it_is_decoded(decode, document, content_type):
    body = CODECS[content_type](document)
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge, match="too many entries"):
            finish(decode(body, content_type, Limits()))
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("decode", "document"),
    [
        (decode_batch, {"operations": [{"op": "get", "key": "k"}] * 1_000}),
        (decode_txn, {"compare": [{"key": "k", "absent": True}] * 10_000}),
        (decode_txn, {"compare": [{"keys": [{"key": f"{at}", "mod_revision": 1} for at in range(10_000)]}]}),
    ],
    ids=["batch", "conditions", "listed keys"],
)
async def test_other_work_runs_while_the_largest_document_is_parsed(decode, document):
    body = json.dumps(document).encode()
    slices = LongWork(itertools.count(step=SLICE_SECONDS).__next__).slices(1)
    steps = decode(body, "application/json", Limits())
    parsing = asyncio.ensure_future(BodyReader().parse(make_mocked_request("POST", "/"), len(body), steps, slices))
    iterations = 0
    while not parsing.done():
        iterations += 1
        await asyncio.sleep(0)
    assert parsing.result() == finish(decode(body, "application/json", Limits()))
    assert iterations > 10


async def test_bodies_that_wait_to_be_parsed_leave_room_for_other_keyspaces():
    bodies, work, shed = BodyReader(pool := Pool(8 * MIB)), LongWork(), []
    bodies.count_shed = lambda keyspace, cost: shed.append(keyspace)

    def parse(keyspace):
        request = make_mocked_request("POST", "/", match_info={"keyspace": keyspace})
        return bodies.parse(request, MIB, (None for _ in range(3)), work.slices(1))

    outcomes = await asyncio.gather(*map(parse, "aaaaaab"), return_exceptions=True)
    assert [isinstance(one, ShareExceeded) for one in outcomes] == [False] * 4 + [True] * 2 + [False]
    assert (shed, pool.used) == (["a", "a"], 0)
