"""A rejection carries a bounded, duplicate-free list of routes for the shards that hold its keys."""

from kvstore.base.shards import Route
from kvstore.server.replica.routes import ROUTES_MAX, routes_of_keys

SHARDS = [
    Route(2 + n, 1, b"%03d" % n if n else b"", b"%03d" % (n + 1) if n < 199 else b"", 1, 1, 0, None, None)
    for n in range(200)
]


def reported(keys: list[bytes], *, unknown: range = range(0)) -> tuple[list[int], int]:
    """Return the positions of the reported shards, and the number of lookups."""
    looked: list[bytes] = []

    def find(key: bytes) -> Route | None:
        looked.append(key)
        place = next(n for n, one in enumerate(SHARDS) if one.start <= key and (not one.end or key < one.end))
        return None if place in unknown else SHARDS[place]

    return [route.id - 2 for route in routes_of_keys(keys, find)], len(looked)


def test_one_look_up_a_shard_however_many_keys() -> None:
    assert reported([]) == ([], 0)
    assert reported([b"007-%d" % n for n in range(4_096)]) == ([7], 1)
    assert reported([b"199-z", b"", b"199", b"005", b"004-x", b"005-y"]) == ([0, 4, 5, 199], 4)


def test_an_answer_and_the_work_for_it_are_bounded() -> None:
    keys = [one.start for one in reversed(SHARDS)]
    assert reported(keys) == (list(range(ROUTES_MAX)), ROUTES_MAX)
    assert reported(keys, unknown=range(1, 200)) == ([0], ROUTES_MAX)
    assert reported(keys[-4:], unknown=range(1, 3)) == ([0, 3], 4)
