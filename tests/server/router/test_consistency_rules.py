"""Which replicas a consistency check rebuilds, and when the next check is due."""

import pytest

from kvstore.base.documents import ReplicaHash
from kvstore.server.admin.consistency.report import compare
from kvstore.server.admin.consistency.schedule import Schedule


def results(text: str) -> list[ReplicaHash]:
    """A letter is a hash (upper case: of a learner; z: at another index), ? is no reply, ! is a corrupt record."""
    return [
        ReplicaHash(
            node=f"n{number}",
            replica_id=number,
            voter=not letter.isupper(),
            index=8 if letter == "z" else 7,
            hash=letter.lower() if letter.isalpha() else None,
            corrupt=letter == "!",
            error="down" if letter == "?" else None,
            forked=False,
            rebuild=False,
        )
        for number, letter in enumerate(text)
    ]


@pytest.mark.parametrize(
    ("hashes", "status", "rebuilt"),
    [
        ("aaa", "consistent", []),
        ("aa?", "incomplete", []),
        ("zaa", "incomplete", []),
        ("???", "incomplete", []),
        ("baa", "inconsistent", [0]),
        ("aa!", "inconsistent", [2]),
        ("aaabc", "inconsistent", [3, 4]),
        ("aa?B", "inconsistent", [3]),
        *[(hashes, "inconsistent", []) for hashes in ("abc", "ab?", "aabb", "aab??", "abAA", "a!!", "!")],
    ],
)
def test_only_a_majority_of_voters_causes_a_rebuild(hashes: str, status: str, rebuilt: list[int]) -> None:
    report = compare(2, results(hashes), may_rebuild=True)
    assert report["status"] == status
    assert [one["replica_id"] for one in report["replicas"] if one["rebuild"]] == rebuilt
    assert not any(one["rebuild"] for one in compare(2, results(hashes), may_rebuild=False)["replicas"])


def test_first_checks_are_spread_over_the_interval() -> None:
    schedule = Schedule(1_000)
    counts = [len(schedule.due(range(1, 901), now)) for now in range(0, 1_001, 100)]
    assert counts == pytest.approx([0, *range(0, 901, 100)], abs=5)


def test_failed_checks_back_off_up_to_the_interval() -> None:
    schedule = Schedule(100)
    for passed, delay in ((False, 30), (False, 60), (False, 100), (True, 100), (False, 30)):
        schedule.record(2, 0, passed=passed)
        assert (schedule.due([2], delay - 1), schedule.due([2], delay)) == ([], [2])
