"""A pipe gets a whole listing, in parts, and a terminal only its beginning."""

import json

import pytest

from kvstore.cli import listing
from kvstore.client import Client, SyncClient, Unavailable
from kvstore.recipes import Queue
from kvstore.workflows import Workflows
from tests.cli.terminal import Terminal

KEYS = [f"k{number:04}" for number in range(1_001)]
pytestmark = pytest.mark.medium


@pytest.fixture
def kv(ctl):
    with SyncClient(ctl.endpoints, timeout=60) as client:
        yield client


def test_a_pipe_gets_no_default_limit(ctl, kv):
    kv.put_many(dict.fromkeys([*KEYS, "z/1"], "v"))
    for command, last in (("scan", ["z/1"]), ("ls", [])):
        listed = ctl.json(command)
        assert [one["key"] for one in listed["items"]] == KEYS + last
        assert listed["more"] is False
    assert listed["folders"] == [{"key": "z/"}]
    assert ctl("scan", "--keys-only").stdout.split() == [*KEYS, "z/1"]
    assert ctl("ls").stdout.split() == [*KEYS, "z/"]
    assert [line.split()[0] for line in ctl("scan").stdout.splitlines()[2:]] == [*KEYS, "z/1"]
    assert {one.get("key") for one in ctl.json("history", "--prefix", "k")["changes"]} >= set(KEYS)


def test_runs_and_dead_letters_have_no_default_limit_either(ctl, kv):
    queue, runs = Queue(kv, "mail"), Workflows(kv)
    for _ in range(101):
        runs.start("job")
        queue.enqueue("hello")
        queue.nack(queue.claim(60), retry=False)
    assert len(ctl.json("workflows", "list")["runs"]) == 101
    assert len({one["id"] for one in ctl.json("queue", "dead", "mail")["dead"]}) == 101
    cut = ctl.json("queue", "dead", "mail", "--limit", "100")
    assert (len(cut["dead"]), cut["more"]) == (100, True)


def test_a_terminal_gets_the_beginning(ctl, kv):
    kv.put_many(dict.fromkeys(KEYS[:101], "v"))
    for arguments, more in ((["--keys-only"], "more follow"), (["-o", "json"], '"more": true')):
        with Terminal(ctl.endpoints, "scan", *arguments) as terminal:
            assert terminal.end() == 0
        assert (KEYS[99] in terminal.text, KEYS[100] in terminal.text, more in terminal.text) == (True, False, True)


def test_the_json_of_a_listing_that_fails_is_not_closed(ctl, kv, monkeypatch):
    async def failing(self, **options):
        async for item in scan(self, **options):
            yield item
        raise Unavailable

    scan = Client.scan
    monkeypatch.setattr(Client, "scan", failing)
    monkeypatch.setattr(listing, "PART_BYTES", 0)
    kv.put_many(dict.fromkeys("abc", "v"))
    printed = ctl("scan", "-o", "json", exit_code=1).stdout
    assert [one["key"] for one in json.loads(printed + "]}")["items"]] == ["a", "b"]


def test_a_value_passes_through_a_pipe_unchanged(ctl, kv):
    kv.put("a", "value")
    ctl("put", "b", "-", stdin=ctl("get", "a").stdout_bytes)
    assert kv.get("b") == b"value"
    assert "either --raw or -o json" in ctl("get", "a", "--raw", "-o", "json", exit_code=2).stderr
