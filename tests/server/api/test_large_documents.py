"""Large JSON results are sent in pieces, so that escapes cannot multiply the memory that they take."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.base.limits import KIB
from kvstore.server.api.http import large_documents

LEAVES = st.none() | st.booleans() | st.integers(0, 2**63) | st.text(max_size=12)
DOCUMENTS = st.recursive(LEAVES, lambda inner: st.lists(inner) | st.dictionaries(st.text(max_size=3), inner))


@pytest.mark.slow
@settings(derandomize=True, max_examples=200, deadline=None)
@given(DOCUMENTS)
def test_the_pieces_make_up_the_document(document):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_documents, "PIECE_BYTES", 3)
        assert json.loads(b"".join(large_documents.json_pieces(document))) == document


async def test_escaped_results_arrive_whole_in_small_pieces(api, monkeypatch):
    sizes, push = [], large_documents.push

    async def measured(request, response, keyspace, data, held):
        sizes.append(len(data))
        assert held >= 2 * len(value)
        await push(request, response, keyspace, data, held)

    monkeypatch.setattr(large_documents, "push", measured)
    value = "\0é" * (200 * KIB)
    await api.call("PUT", "/v1/kv/default/k", data=value.encode())
    operations = [{"op": "get", "key": "k"}] * 3 + [{"op": "put", "key": "l", "value": ""}]
    response, body = await api.call("POST", "/v1/batch/default", json={"operations": operations})
    assert (response.status, response.headers["ETag"], response.content_type) == (200, '"2"', "application/json")
    assert [one.get("value") for one in json.loads(body)["results"]] == [value] * 3 + [None]
    assert 0 < max(sizes) <= 7 * large_documents.PIECE_BYTES
