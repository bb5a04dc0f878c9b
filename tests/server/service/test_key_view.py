"""Hidden bounds tell nothing about foreign keys, and still route every granted key."""

import random
from itertools import pairwise

import pytest
from msgspec.structs import replace

from kvstore.base.shards import Route, uncovered
from kvstore.base.text import without_keys
from kvstore.client.network.routes import RouteTable
from kvstore.operations.leases import first_home_from, home_key, is_at_home
from kvstore.server.service.key_view import KeyView


def random_key(rng, longest=4):
    return bytes(rng.choices(b"\0!ab\xff", k=rng.randint(1, longest)))


def random_view(rng):
    return KeyView.of(random_key(rng, 2) for _ in range(rng.randint(0, 4)))


class Shards:
    """A keyspace's real routes through random splits and merges."""

    def __init__(self, rng):
        self.rng = rng
        self.routes = [Route(1, 1, b"", b"", 1, 1, 1, "n1", "n1:1")]
        self.last_id = 1
        for _ in range(rng.randint(0, 20)):
            self.change()

    def change(self):
        at = self.routes.index(old := self.find(key := random_key(self.rng)))
        if old.start != key and self.rng.random() < 0.7:
            self.last_id += 1
            old = replace(old, version=old.version + 1)
            self.routes[at : at + 1] = [replace(old, end=key), replace(old, id=self.last_id, start=key)]
        elif old.end:
            right = self.routes[at + 1]
            self.routes[at : at + 2] = [replace(old, end=right.end, version=max(old.version, right.version) + 1)]

    def find(self, key):
        return next(one for one in self.routes if one.start <= key and (not one.end or key < one.end))

    def shown(self, view):
        return [shown for one in self.routes if (shown := view.route(one, marked=True))]


@pytest.mark.parametrize("seed", range(40))
def test_a_client_finds_the_shard_of_each_granted_key(seed):
    """Its table begins with real bounds, gets late and partial answers, and outlives changes of its grants."""
    rng, table = random.Random(seed), RouteTable()
    shards, table.keyspace = Shards(rng), 1
    table.merge(shards.routes)
    view, seen = random_view(rng), list(shards.routes)
    for _ in range(15):
        shards.change()
        if rng.random() < 0.2:
            view = random_view(rng)
        seen += (shown := shards.shown(view))
        table.merge(rng.choices(seen, k=3))
        table.merge(shown)
        assert list(table) == shown
        assert not uncovered(["k"], [("k", one.start, one.end) for one in shown])
        assert shown[0].id == shards.routes[0].id, "clients meet at the first shard to take turns"
        assert all(view.shows(one.start) for one in shown[1:])
        for prefix in view.prefixes:
            for key in (prefix, prefix + b"\xff" * 5, *(prefix + random_key(rng) for _ in range(5))):
                assert table.find(key).id == shards.find(key).id


@pytest.mark.parametrize("seed", range(40))
def test_labels_keep_the_order_and_depend_on_nothing_else(seed):
    rng = random.Random(seed)
    view, routes = random_view(rng), Shards(rng).routes
    bounds = [one.start for one in routes[1:]]
    labels = view.labels(bounds)
    assert set(labels) == {bound for bound in bounds if not view.shows(bound)}
    shown = [labels.get(bound, bound) for bound in bounds]
    assert all(low <= high for low, high in pairwise(shown))
    for prefix in view.prefixes:
        key = prefix + random_key(rng)
        assert [bound <= key for bound in shown] == [bound <= key for bound in bounds]
    moved = [longer for bound in labels if not view.shows(longer := bound + b"\0" * 9 + b"x")]
    if len(moved) == len(labels) and not any(prefix.startswith(bound) for bound in labels for prefix in view.prefixes):
        assert list(view.labels(moved).values()) == list(labels.values())


def test_labels_are_readable():
    labels = KeyView.of([]).labels(b"key%02d" % number for number in range(12))
    assert (labels[b"key00"], labels[b"key11"]) == (b"(hidden 01)", b"(hidden 12)")


def test_a_listing_of_leases_skips_only_what_is_no_home_key():
    rng = random.Random(1)
    homes = [home_key(rng.randrange(1, 1 << 53)) for _ in range(300)]
    assert all(map(is_at_home, homes))
    for key in (b"", b"/", b"a", b"a{lease:", b"a{m", b"session/1", b"z{m", b"~", *homes[:20]):
        first = first_home_from(key)
        assert [home >= key for home in homes] == [first is not None and home >= first for home in homes]
    assert first_home_from(b"session/1") == first_home_from(b"secret") == b"s{lease:"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("shard 2 keeps its leader's replica", "shard 2 keeps its leader's replica"),
        ("shard 2 was split at 'k', the other half is shard 3", "shard 2 was split at (hidden)"),
        ('the key "it\'s" receives 90%', "the key (hidden)"),
        ("apply failed: KeyError(b'k\\n')", "apply failed: KeyError((hidden)"),
        ("block 1: key b\\'k\\' is out of order", "block 1: key (hidden)"),
        (
            "cut in the mid...of-a-key' is damaged",
            "cut in the mid(hidden)",
        ),
    ],
)
def test_a_message_loses_its_keys(text, shown):
    assert without_keys(text) == shown
