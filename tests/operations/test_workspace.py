"""Random transaction functions against a dictionary: what they see, what they write, and what invalidates them."""

import random
from itertools import islice, product

import pytest

from kvstore.client import TooLarge
from kvstore.operations import Compare, Delete, DeleteRange, Found, Item, Page, Put, RangeIs
from kvstore.operations.workspace import Cursor, Workspace

KEYS = sorted(bytes(key) for size in (1, 2) for key in product(b"\0a\xff", repeat=size))


def inside(data, start, end, reverse=False):
    return sorted((key for key in data if start <= key and (not end or key < end)), reverse=reverse)


def record(store, key):
    """A store maps keys to revisions, which double as values."""
    return Found(b"%d" % store[key], store[key], 1, 1) if key in store else None


def scan(workspace, store, start, end, limit=None, reverse=False):
    cursor = Cursor(workspace, start, end, limit, reverse=reverse)
    while request := cursor.request():
        keys, size = inside(store, request.start, request.end, reverse), min(request.limit, 3)
        items = [Item(key, b"%d" % store[key], store[key], 1, 1) for key in keys[:size]]
        yield from cursor.items(Page(items, keys[size - reverse] if keys[size:] else None, 0))


def apply(data, operation):
    if isinstance(operation, Put):
        data[operation.key] = operation.value
    elif isinstance(operation, Delete):
        data.pop(operation.key, None)
    else:
        for key in inside(data, operation.start, operation.end):
            del data[key]


def play(seed, store):
    """Run a random function, checking each read against a copy of the store. Returns its conditions and reads."""
    rng, workspace, seen = random.Random(seed), Workspace(), []
    model = {key: record(store, key).value for key in store}
    committed = dict(model)
    for step in range(rng.randint(1, 7)):
        key, (start, end) = rng.choice(KEYS), sorted(rng.choices([b"", *KEYS], k=2))
        end = rng.choice([end, end, b""])
        match rng.choice(["get", "scan", "scan", "write", "write", "delete_range"]):
            case "get":
                if workspace.needs(key):
                    workspace.learn(key, record(store, key))
                seen.append((found := workspace.read(key)) and found.value)
                assert seen[-1] == model.get(key)
            case "scan":
                limit, stop, reverse = rng.choice([None, 0, 1, 4]), rng.choice([None, 2]), rng.random() < 0.5
                items = islice(scan(workspace, store, start, end, limit, reverse), stop)
                seen.append([(item.key, item.value) for item in items])
                assert seen[-1] == [(key, model[key]) for key in inside(model, start, end, reverse)][:limit][:stop]
            case "write":
                workspace.write(operation := rng.choice([Put(0, key, b"w%d" % step), Delete(0, key)]))
                apply(model, operation)
            case _:
                workspace.delete_range(start, end)
                apply(model, DeleteRange(0, start, end))
    for operation in workspace.operations():
        apply(committed, operation)
    assert committed == model
    return workspace.conditions(), seen


def holds(store, condition):
    if isinstance(condition, Compare):
        return store.get(condition.key, 0) == condition.operand
    return condition.keys == [(key, store[key]) for key in inside(store, condition.start, condition.end)]


def test_every_change_that_alters_a_read_fails_a_condition():
    for seed in range(300):
        store = dict.fromkeys(random.Random(-seed - 1).sample(KEYS, seed % len(KEYS)), 1)
        conditions, seen = play(seed, store)
        assert all(holds(store, one) for one in conditions)
        for key in KEYS:
            for changed in (store | {key: 2}, {other: 1 for other in store if other != key}):
                if all(holds(changed, one) for one in conditions):
                    assert play(seed, changed)[1] == seen


@pytest.mark.parametrize(
    ("reverse", "read"), [(False, RangeIs(b"", b"b\0", [(b"b", 1)])), (True, RangeIs(b"d", b"", [(b"d", 1)]))]
)
def test_the_unread_rest_of_a_page_is_not_validated(reverse, read):
    workspace = Workspace()
    next(scan(workspace, {b"b": 1, b"d": 1}, b"", b"", reverse=reverse))
    assert workspace.conditions() == [read]


def test_reads_are_repeatable():
    workspace = Workspace()
    workspace.learn(b"a", None)
    first = list(scan(workspace, {b"a": 1, b"b": 1, b"c": 1}, b"", b""))
    assert [item.key for item in first] == [b"b", b"c"]
    assert list(scan(workspace, {b"b": 2, b"d": 2}, b"", b"")) == first
    assert not workspace.needs(b"d")


def test_a_scan_stops_at_the_read_limit():
    items = Cursor(Workspace(), b"", b"", None, reverse=False).items(
        Page([Item(b"%05d" % number, b"", 1, 1, 1) for number in range(10_001)], None, 1)
    )
    assert len(list(islice(items, 10_000))) == 10_000
    with pytest.raises(TooLarge, match="at most 10000 keys"):
        next(items)
