"""The etcd API benchmark rejects a sample whose calls did not succeed."""

import contextlib
from types import SimpleNamespace

import pytest

from benchmarks.compare import native
from benchmarks.compare.wire import WireError
from benchmarks.compare.workloads import values
from benchmarks.etcd_api import samples
from kvstore.api.etcd import messages as pb


@pytest.mark.parametrize(
    ("sample", "message"),
    [(samples.puts, "puts were applied"), (samples.gets, "gets returned"), (samples.listing, "page at key 0")],
)
async def test_calls_without_effect_fail_the_sample(sample, message, monkeypatch, tmp_path):
    async def call(path, request):
        return pb.RangeResponse(header={"revision": 5}, kvs=[{"value": values()[0]}], count=1).SerializeToString()

    async def h2load(*_, **__):
        return native.Told(operations=100, seconds=1, errors=0, p50=1, p99=1, p999=1, data_bytes=500)

    monkeypatch.setattr(samples, "connect", lambda address: contextlib.nullcontext(SimpleNamespace(call=call)))
    monkeypatch.setattr(samples, "COMMIT_SECONDS", 0)
    monkeypatch.setattr(native, "h2load", h2load)
    with pytest.raises(WireError, match=message):
        await sample(samples.Server("", [], tmp_path), samples.Sizes(rounds=1, seconds=1, keys=10))
