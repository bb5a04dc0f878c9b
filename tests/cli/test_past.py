"""Reading the past by time on a running cluster, with kvctl, both clients and REST."""

import itertools
import json
import time
from datetime import UTC, datetime, timedelta
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

from kvstore.base.times import to_ms
from kvstore.client import Compacted, Invalid
from kvstore.testing.local_cluster import ThreadedCluster
from tests.cli.conftest import Kvctl

NUMBERS = itertools.count()
USERS = {f"user/{name}": name for name in "abcdefgh"}


@pytest.fixture(scope="module")
def nodes():
    with ThreadedCluster(3) as running:
        yield running


def now():
    """A time in a later millisecond than the writes so far."""
    time.sleep(0.003)
    return datetime.now(UTC)


class Mistake:
    """A keyspace whose users were deleted after the time `before`."""

    def __init__(self, nodes, kind="standard"):
        self.name, self.url = f"past{next(NUMBERS)}", nodes.endpoints[1]
        self.kvctl, self.start = Kvctl(self.url), now()
        self.kvctl("keyspaces", "create", self.name, "--kind", kind)
        self.kv = nodes.sync_client(keyspace=self.name, timeout=30)
        self.kv.put_many({**USERS, "other": "1"})
        self.lease = self.kv.grant_lease(600)
        self.kv.put("user/a", "a", lease=self.lease)
        if kind != "etcd":
            self.kv.put("user/b", "b", ttl=600)
            self.split("user/d")
        self.before = now()
        self.kv.delete_range(prefix="user/")
        self.kv.put("user/new", "1")

    def ctl(self, *arguments, **options):
        return self.kvctl("--keyspace", self.name, *arguments, **options)

    def split(self, key):
        shard = [route.id for route in self.kv.routes() if route.start <= key.encode()][-1]
        self.kvctl("shards", "split", str(shard), "--at", key)

    def get(self, resource, query):
        try:
            with urlopen(f"{self.url}/v1/{resource}/{self.name}?{query}") as response:
                return json.load(response)
        except HTTPError as error:
            with error:
                return json.load(error)

    def pages(self, resource, **query):
        yield (page := self.get(resource, urlencode(query)))
        while page["cursor"]:
            yield (page := self.get(resource, urlencode({**query, "cursor": page["cursor"]})))


@pytest.fixture(params=["standard", "etcd"])
def any_kind(nodes, request):
    made = Mistake(nodes, request.param)
    with made.kv:
        yield made


@pytest.fixture
def mistake(nodes):
    made = Mistake(nodes)
    with made.kv:
        yield made


def test_the_listed_time_of_a_mistake_shows_the_keys_before_it(any_kind):
    ctl = any_kind.ctl
    listed = json.loads(
        ctl("history", "--prefix", "user/", "--since", any_kind.before.isoformat(), "-o", "json").stdout
    )
    newest, *deletes = listed["changes"]
    assert (newest["type"], newest["key"], listed["more"]) == ("put", "user/new", False)
    assert sorted((one["type"], one["key"]) for one in deletes) == [("delete", key) for key in USERS]
    at = deletes[-1]["time"]
    assert at in ctl("history", "--prefix", "user/").stdout
    assert ctl("scan", "--prefix", "user/", "--at", at, "--keys-only").stdout.split() == list(USERS)
    records = [json.loads(line) for line in ctl("export", "-", "--prefix", "user/", "--at", at).stdout.splitlines()]
    assert {one["key"]: one["value"] for one in records} == USERS
    assert ["ttl_ms" in records[at] for at in (0, 2)] == [True, False]


def test_a_scan_pages_through_a_split_and_knows_lifetimes(mistake):
    pages = mistake.kv.scan_at(mistake.before, prefix="user/", page_keys=2)
    items = [next(pages)]
    mistake.split("user/f")
    items += pages
    assert {item.key.decode(): item.value.decode() for item in items} == USERS
    assert [(bool(item.ttl), item.lease) for item in items[:3]] == [(True, mistake.lease), (True, 0), (False, 0)]
    mistake.kv.revoke_lease(mistake.lease)
    assert [(item.ttl, item.lease) for item in mistake.kv.scan_at(mistake.before, prefix="user/a")] == [
        (0.001, mistake.lease)
    ]


async def test_the_asynchronous_client(nodes, mistake):
    async with nodes.client(keyspace=mistake.name, timeout=30) as kv:
        last = [item async for item in kv.scan_at(mistake.before, reverse=True, limit=2, keys_only=True)]
        assert [(item.key, item.value) for item in last] == [(b"user/h", b""), (b"user/g", b"")]
        changes = [one async for one in kv.range_history(prefix="user/", since=mistake.before, limit=5)]
    assert changes == list(mistake.kv.range_history(prefix="user/"))[:5]
    assert (changes[1].record, changes[1].previous.value) == (None, changes[1].key[-1:])
    assert all(to_ms(one.time) >= to_ms(mistake.before) for one in changes)
    assert all(one.record for one in mistake.kv.range_history(until=mistake.before))


def test_rest_pages(any_kind):
    at = any_kind.before.isoformat()
    for reverse in (False, True):
        pages = any_kind.pages("kv", prefix="user/", at=at, limit=2, reverse=str(reverse).lower())
        assert [item["key"] for page in pages for item in page["items"]] == sorted(USERS, reverse=reverse)
    assert any_kind.get("kv", f"count=true&at={at}")["count"] == len(USERS) + 1  # its + is not escaped
    changes = [one for page in any_kind.pages("history", prefix="user/", since=at, limit=2) for one in page["changes"]]
    assert [one["time"] for one in changes] == sorted((one["time"] for one in changes), reverse=True)
    assert sorted((one["key"], one["previous"]["value"]) for one in changes[1:]) == list(USERS.items())


@pytest.mark.slow
def test_a_time_that_cannot_be_read_gets_no_data(mistake, tmp_path):
    oldest = mistake.get("history", "limit=1")["oldest"]
    future = now() + timedelta(minutes=1)
    for wrong, kind, code in ((mistake.start, Compacted, "COMPACTED"), (future, Invalid, "INVALID")):
        with pytest.raises(kind, match=f"oldest readable time is {oldest}"):
            next(mistake.kv.scan_at(wrong))
        problem = mistake.get("kv", urlencode({"at": wrong.isoformat()}))
        assert (problem["code"], oldest in problem["detail"]) == (code, True)
        failed = mistake.ctl("export", str(tmp_path / "out"), "--at", wrong.isoformat(), exit_code=1)
        assert oldest in failed.stderr
        assert not list(tmp_path.iterdir())
    with pytest.raises(Invalid, match="zone"):
        next(mistake.kv.scan_at(mistake.before.replace(tzinfo=None)))
    assert oldest in mistake.ctl("history", "--prefix", "", "--since", "1h ago", exit_code=1).stderr
    assert "no zone" in mistake.ctl("scan", "--at", "2026-03-01T14:05:00", exit_code=2).stderr
    for arguments in ((), ("a", "--prefix", "a"), ("a", "--since", "1s ago")):
        mistake.ctl("history", *arguments, exit_code=2)
    for resource, query in (
        ("kv", "at=2026-03-01T14:05:00"), ("kv", "at=2026-03-01+14:05"), ("kv", f"at={oldest}&consistency=stale"),
        ("history", "cursor=AQB1"), ("history", "cursor=%ff"), ("history", f"since={oldest}&until=2000-01-01T00:00Z"),
    ):  # fmt: skip
        assert mistake.get(resource, query)["code"] == "INVALID"
