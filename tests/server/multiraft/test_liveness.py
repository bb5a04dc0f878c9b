"""Peer liveness tracking and campaign order, tested with tables and without nodes."""

import random

import pytest

from kvstore.server.multiraft.campaigns import (
    AGAIN_MAX,
    FIRST_MS_MAX,
    FIRST_MS_MIN,
    Campaign,
    CampaignScheduler,
    Reason,
)
from kvstore.server.multiraft.liveness import Liveness, PeerEvent

UP, GONE, HEARD, QUIET = "up", "gone", "heard", "quiet"


class Watched:
    """One node's view of a peer's liveness."""

    def __init__(self) -> None:
        self.liveness = Liveness(silent_ticks_max=3)
        self.count = 0

    def happens(self, event: str, boot: str = "1") -> list[PeerEvent]:
        if event == UP:
            return [self.liveness.on_up("n", boot)]
        if event == GONE:
            self.liveness.on_gone("n")
            return []
        self.count += event == HEARD
        return [sight for _, sight in self.liveness.tick(lambda _: self.count)]


@pytest.mark.parametrize(
    ("events", "seen", "alive"),
    [
        ([QUIET], [], False),
        ([UP], [PeerEvent.REPLACED], True),
        ([UP, HEARD, QUIET, QUIET], [PeerEvent.REPLACED], True),
        ([UP, HEARD, QUIET, QUIET, QUIET], [PeerEvent.REPLACED, PeerEvent.SILENT], False),
        ([UP, HEARD, QUIET, QUIET, QUIET, QUIET, QUIET, QUIET], [PeerEvent.REPLACED, PeerEvent.SILENT], False),
        ([UP, HEARD, QUIET, QUIET, HEARD, QUIET, QUIET], [PeerEvent.REPLACED], True),
        ([UP, HEARD, QUIET, QUIET, QUIET, HEARD], [PeerEvent.REPLACED, PeerEvent.SILENT, PeerEvent.BACK], True),
        ([UP, HEARD, QUIET, QUIET, QUIET, UP], [PeerEvent.REPLACED, PeerEvent.SILENT, PeerEvent.BACK], True),
        ([UP, UP], [PeerEvent.REPLACED, PeerEvent.SAME], True),
        ([UP, GONE], [PeerEvent.REPLACED], False),
        ([UP, GONE, HEARD, HEARD], [PeerEvent.REPLACED], False),  # what was in progress when it died
        ([UP, GONE, UP], [PeerEvent.REPLACED, PeerEvent.BACK], True),
        ([UP, HEARD, QUIET, QUIET, UP, QUIET, QUIET], [PeerEvent.REPLACED, PeerEvent.SAME], True),
    ],
)
def test_sights(events: list[str], seen: list[PeerEvent], alive: bool) -> None:
    node = Watched()
    assert [sight for event in events for sight in node.happens(event)] == seen
    assert node.liveness.is_alive("n") is alive


def test_another_boot_id_is_another_process_however_it_was_seen_before() -> None:
    for between in ([], [GONE], [HEARD, QUIET, QUIET, QUIET]):
        node = Watched()
        node.happens(UP, "1")
        for event in between:
            node.happens(event)
        assert node.happens(UP, "2") == [PeerEvent.REPLACED]


def test_only_the_first_report_of_a_crash_is_a_change() -> None:
    liveness = Liveness(silent_ticks_max=3)
    assert liveness.on_gone("n")
    assert not liveness.on_gone("n")
    liveness.on_up("n", "1")
    assert liveness.on_gone("n")


def drain(scheduler: CampaignScheduler, now: float) -> list[Campaign]:
    found = []
    while (campaign := scheduler.pop_due(now)) is not None:
        found.append(campaign)
    return found


def test_the_order_of_campaigns() -> None:
    scheduler = CampaignScheduler(random.Random(1))
    scheduler.on_peer_crash([(group, group % 2) for group in range(100)], now=5.0)
    assert scheduler.next_due is not None
    assert scheduler.next_due >= 5.0 + FIRST_MS_MIN / 1_000
    first = drain(scheduler, 5.0 + FIRST_MS_MAX / 1_000)
    assert sorted(campaign.group for campaign in first) == list(range(0, 100, 2))
    assert not drain(scheduler, 5.0 + (FIRST_MS_MAX + 50) / 1_000), "the others give them the time that so many need"
    assert sorted(campaign.group for campaign in drain(scheduler, 5.3)) == list(range(1, 100, 2))
    assert scheduler.next_due is None


def test_one_group_waits_no_longer_than_it_must() -> None:
    scheduler = CampaignScheduler(random.Random(1))
    scheduler.on_peer_crash([(7, 1)], now=0.0)
    assert drain(scheduler, 0.1) == [Campaign(7, Reason.EVIDENCE)]


def test_it_is_tried_again_and_not_forever() -> None:
    scheduler = CampaignScheduler(random.Random(1))
    scheduler.on_founded([3], now=0.0)
    (campaign,) = drain(scheduler, 0.0)
    scheduler.on_undecided(campaign, now=0.0)
    assert scheduler.next_due is None, "the founding's second look is the election timeout"
    scheduler.on_peer_crash([(3, 0)], now=0.0)
    (campaign,) = drain(scheduler, 1.0)
    for attempt in range(AGAIN_MAX):
        scheduler.on_undecided(campaign, now=1.0)
        assert not drain(scheduler, 1.05)
        (campaign,) = drain(scheduler, 6.0)
        assert campaign == Campaign(3, Reason.AGAIN, attempt + 1)
    scheduler.on_undecided(campaign, now=1.0)
    assert scheduler.next_due is None
