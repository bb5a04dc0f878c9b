import itertools

from kvstore.server.replica.condition import RUNNING, TRANSITIONS, Condition, Event, after


def reachable(start):
    found = {start}
    while more := {after(one, event) for one, event in itertools.product(found, Event)} - found:
        found |= more
    return found


def test_every_condition_has_a_row_and_can_be_reached():
    assert set(TRANSITIONS) == reachable(Condition.SOUND) == set(Condition)


def test_a_replica_that_has_stopped_never_runs_again():
    for condition in set(Condition) - RUNNING:
        assert reachable(condition).isdisjoint(RUNNING)


def test_no_replica_runs_on_with_an_unusable_state_or_uses_an_unusable_log():
    for condition in Condition:
        assert after(condition, Event.STATE_UNUSABLE) not in RUNNING
        for event in (Event.LOG_UNUSABLE, Event.STOP):
            assert reachable(after(condition, event)) <= {Condition.CORRUPT, Condition.STOPPED}
