"""An export marks its ends, and keeps its snapshot while its reader is slow."""

import json
import threading

import pytest

from kvstore.base.errors import NotOneMoment
from kvstore.cli.transfer import export
from kvstore.client import Client, snapshot
from kvstore.client.past import PastItem


def test_every_line_is_a_record_unless_there_are_no_keys(ctl):
    assert ctl("export", "-").stdout == '{"export_start":true,"export_count":0}\n'
    ctl("put", "a", "1")
    assert ctl("export", "-").stdout == '{"key":"a","value":"1","export_start":true,"export_count":1}\n'
    ctl("put", "b", "2")
    ctl("put", "c", "3")
    assert list(map(json.loads, ctl("export", "-").stdout.splitlines())) == [
        {"key": "a", "value": "1", "export_start": True},
        {"key": "b", "value": "2"},
        {"key": "c", "value": "3", "export_count": 3},
    ]


@pytest.mark.medium
def test_the_snapshot_is_renewed_while_the_output_blocks(ctl, monkeypatch):
    blocked, renewed, send, run = threading.Event(), threading.Event(), snapshot._send, export._export

    async def noting(submitter, operation, timeout):
        if blocked.is_set() and operation.ttl_ms:
            renewed.set()
        return await send(submitter, operation, 30)

    def with_slow_reader(items, write):
        def blocking(data):
            blocked.set()
            assert renewed.wait(30)
            write(data)

        return run(items, blocking)

    for key in "abc":
        ctl("put", key, "1")
    monkeypatch.setattr(snapshot, "RENEW_SECONDS", 0.01)
    monkeypatch.setattr(snapshot, "_send", noting)
    monkeypatch.setattr(export, "WRITE_BYTES", 1)
    monkeypatch.setattr(export, "_export", with_slow_reader)
    assert [json.loads(line)["key"] for line in ctl("export", "-").stdout.splitlines()] == list("abc")


def test_a_past_time_that_may_divide_a_transaction_needs_no_consistent(ctl, monkeypatch):
    async def scan_at(*_, consistent, **__):
        if consistent:
            raise NotOneMoment
        yield PastItem(b"a", b"1", 1, 1, 1, None, 0)

    monkeypatch.setattr(Client, "scan_at", scan_at)
    assert "export_count" not in ctl("export", "-", "--at", "1s ago", exit_code=1).stdout
    assert json.loads(ctl("export", "-", "--at", "1s ago", "--no-consistent").stdout)["export_count"] == 1
    assert "only applies with --at" in ctl("export", "-", "--no-consistent", exit_code=2).stderr
