"""The `etcd` checker accepts a correct history, and reports it once any one observation is falsified."""

import pytest

from jepsen.workloads.etcd_check import OBJECTS, ROOT
from tests.jepsen.scripted_histories import judge

KEY = f"{OBJECTS}0"
A, B, DELETED = [KEY, 2, "a", 2, 1, 0], [KEY, 3, "b", 2, 2, 0], [KEY, 4, None, 0, 0, 0]
EVENTS = [[A, None], [B, A], [DELETED, B]]


def drain(*segments, records=(), leases=0, compacted=0):
    return "ok", "drain", None, None, [4, list(records), leases, compacted, [list(segments)]]


CORRECT = {
    "create": ("ok", "put", KEY, "a", [2, True, [], 0]),
    "update": ("info", "put", KEY, "b", None),
    "refused": ("ok", "put", KEY, "c", [3, False, [B], 2]),
    "read": ("ok", "read", KEY, None, [3, [B]]),
    "past": ("ok", "scan", None, True, [2, [A]]),
    "delete": ("ok", "delete", KEY, None, [4, True, [], 3]),
    "drain": drain([ROOT, 2, 4, EVENTS, 0]),
}


def check(*steps, **changed):
    steps = list(steps)
    for process, (kind, f, key, argument, result) in enumerate((CORRECT | changed).values()):
        steps += [(process, "invoke", f, key, argument), (process, kind, f, key, result)]
    return judge("etcd", *steps)[1]


def test_correct_histories_are_valid():
    assert check() == []
    assert check(drain=drain([ROOT, 2, 1, [], 3], [ROOT, 4, 4, EVENTS[2:], 0], compacted=3)) == []


@pytest.mark.parametrize(
    ("changed", "complaint"),
    [
        ({"update": ("fail", "put", KEY, "b", None)}, "reported as not done"),
        ({"update": ("ok", "put", KEY, "b", [3, False, [B], 2])}, "reported as not done"),
        ({"update": ("info", "put", KEY, "other", None)}, "nobody wrote"),
        ({"refused": ("ok", "put", KEY, "c", [3, False, [B], 3])}, "although its comparison held"),
        ({"refused": ("ok", "put", KEY, "c", [3, True, [], 2])}, "was seen as"),
        ({"delete": ("ok", "delete", KEY, None, [4, True, [], 2])}, "had mod_revision 2 at revision 3"),
        ({"read": ("ok", "read", KEY, None, [2, [A]])}, "after revision 3 was returned"),
        ({"read": ("ok", "read", KEY, None, [3, [A]])}, "had mod_revision 2 at revision 3"),
        ({"past": ("ok", "scan", None, True, [2, []])}, "had mod_revision 0 at revision 2"),
        ({"past": ("ok", "scan", None, True, [2, [B]])}, "had mod_revision 3 at revision 2"),
        ({"past": ("ok", "scan", None, True, [2, [A, A]])}, "twice or out of order"),
        ({"past": ("ok", "scan", None, True, [2, [A], True])}, "an empty page that announced more"),
        ({"drain": drain([ROOT, 2, 4, EVENTS[1:], 0])}, "missed the change"),
        ({"drain": drain([ROOT, 3, 4, EVENTS, 0])}, "delivered the change"),
        ({"drain": drain([ROOT, 2, 4, [*EVENTS, EVENTS[-1]], 0])}, "repeated or reordered"),
        ({"drain": drain([ROOT, 2, 4, [*EVENTS[:2], [DELETED, A]], 0])}, "a prev_kv"),
        ({"drain": drain([ROOT, 2, 3, EVENTS[:2], 0])}, "stopped at revision 3 of 4"),
        ({"drain": drain([ROOT, 2, 1, [], 4], compacted=3)}, "as compacted to 4"),
        ({"drain": drain([ROOT, 2, 4, EVENTS, 0], leases=1)}, "never ended"),
    ],
)
def test_a_falsified_history_is_reported(changed, complaint):
    lines = check(**changed)
    assert any(complaint in line for line in lines), lines


def test_only_a_watch_from_a_compacted_revision_may_lack_a_previous_value():
    segment = [ROOT, 4, 4, [[DELETED, None]], 0]
    assert check(drain=drain(segment, compacted=4)) == []
    assert any("a prev_kv" in line for line in check(drain=drain(segment, compacted=3)))


def test_only_a_full_disk_may_drop_the_latest_change():
    full = ("nemesis", "invoke", "disk-full", None, None)
    assert check(full, drain=drain([ROOT, 2, 1, [], 5])) == []
    assert any("as compacted to 5" in line for line in check(drain=drain([ROOT, 2, 1, [], 5], compacted=4)))
    assert any("as compacted to 6" in line for line in check(full, drain=drain([ROOT, 2, 1, [], 6])))


def test_a_range_delete_must_be_whole():
    def cleared(revision, deleted):
        return check(delete=("ok", "clear", None, None, [revision, deleted]))

    assert cleared(4, 1) == []
    assert any("deleted 2 keys, but a watch delivered 1 events" in line for line in cleared(4, 2))
    assert any("had mod_revision 0 at revision 3" in line for line in cleared(3, 0))


OTHER = f"{OBJECTS}1"
FIRST, SECOND = [KEY, 2, "f", 2, 1, 0], [OTHER, 2, "f", 2, 1, 0]


@pytest.mark.parametrize(
    ("outcome", "records", "events", "complaint"),
    [
        ("ok", [FIRST, SECOND], [FIRST, SECOND], None),
        ("info", [FIRST, SECOND], [FIRST, SECOND], None),
        ("info", [], [], None),
        ("fail", [FIRST, SECOND], [FIRST, SECOND], "reported as not done"),
        ("ok", [], [], "had mod_revision 0 at revision 2"),
        ("info", [FIRST], [FIRST], f"{OTHER} had mod_revision 0 at revision 2"),
        ("info", [FIRST, SECOND], [FIRST], f"missed the change of {OTHER}"),
        ("ok", [FIRST, [OTHER, 1, "f", 1, 1, 0]], [FIRST], "was also applied at revision"),
        ("ok", [FIRST, SECOND, [f"{OBJECTS}2", 2, "g", 2, 1, 0]], [FIRST, SECOND], "revision 2 was given to changes"),
    ],
)
def test_a_transaction_of_puts_must_be_whole(outcome, records, events, complaint):
    segment = [ROOT, 2, 2, [[one, None] for one in events], 0]
    _, lines = judge(
        "etcd",
        (0, "invoke", "fill", None, ["f", [KEY, OTHER]]),
        (0, outcome, "fill", None, [2, 2] if outcome == "ok" else None),
        (1, "invoke", "drain", None, None),
        (1, "ok", "drain", None, [2, records, 0, 0, [[segment]]]),
    )
    assert any(complaint in line for line in lines) if complaint else lines == [], lines
