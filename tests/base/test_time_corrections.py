"""Conversions between stamps and real times."""

import random

import pytest

from kvstore.base.limits import SESSION_WINDOW_MS, STAMP_AHEAD_MS_MAX
from kvstore.base.time_corrections import UNCORRECTED, Correction, Corrections

AHEAD = Corrections((Correction(1_800, 800),))  # made at 1,000
BEHIND = Corrections((Correction(700, -300),))  # likewise
TWICE = Corrections((*AHEAD.made, Correction(3_000, 900)))  # and at 2,100


@pytest.mark.parametrize(
    ("corrections", "times"),
    [
        (UNCORRECTED, {0: 0, 5_000: 5_000}),
        (AHEAD, {0: 0, 900: 900, 1_500: 1_000, 1_800: 1_000, 1_801: 1_001}),
        (BEHIND, {699: 699, 700: 1_000, 701: 1_001}),
        (TWICE, {900: 900, 1_500: 1_000, 2_800: 2_000, 2_950: 2_100, 3_001: 2_101}),
    ],
)
def test_the_real_time_of_a_stamp(corrections, times):
    assert {stamp: corrections.real(stamp) for stamp in times} == times
    assert {stamp: corrections.stamped_at(stamp) for stamp in times} == times


def test_stamps_and_the_clients_time_have_the_same_real_time_while_a_lead_shrinks():
    corrections = Corrections((one := Correction(1_900, 800, 100),))  # made at 1,000
    assert [one.stamp_at(time_ms) for time_ms in (1_000, 1_200, 1_400, 1_500)] == [1_900, 2_050, 2_200, 2_300]
    for time_ms in range(1_000, 1_500):
        assert corrections.real(time_ms + 800) == time_ms
        assert corrections.stamped_at(one.stamp_at(time_ms)) - time_ms in (0, 1)


@pytest.mark.parametrize(
    ("corrections", "time_ms", "next_stamp", "is_unknown"),
    [
        (AHEAD, 900, 1_500, True),  # that change was probably made at 700
        (AHEAD, 600, 1_500, False),
        (AHEAD, 900, 950, False),
        (AHEAD, 900, 1_800, False),
        (AHEAD, 900, 0, False),
        (BEHIND, 800, 0, True),
        (BEHIND, 600, 650, False),
        (BEHIND, 1_001, 0, False),
        (TWICE, 2_090, 2_950, True),
        (TWICE, 2_000, 2_850, False),
    ],
)
def test_times_whose_state_is_unknown(corrections, time_ms, next_stamp, is_unknown):
    assert bool(corrections.doubts(time_ms, next_stamp)) == is_unknown


@pytest.mark.parametrize("seed", range(20))
def test_a_correction_keeps_the_order_of_stamps_and_renews_no_accepted_request(seed):
    rng, old, hour_ms = random.Random(seed), UNCORRECTED, 3_600_000
    for _ in range(4):
        stamp, offset_ms = old.last.stamp + rng.randint(1, 20 * hour_ms), rng.randint(-9 * hour_ms, 9 * hour_ms)
        last = Correction(stamp, offset_ms, rng.randint(0, hour_ms))
        new = Corrections((*old.made, last))
        times = sorted(rng.randint(0, 100 * hour_ms) for _ in range(200))
        for convert in (new.real, new.stamped_at):
            assert list(map(convert, times)) == sorted(map(convert, times))
        for one in times:
            if old.issued_at(one) <= last.stamp + STAMP_AHEAD_MS_MAX:
                assert new.issued_at(one) <= old.issued_at(one)
        later = last.stamp + 12 * hour_ms + SESSION_WINDOW_MS + 1
        assert new.issued_at(later) == later + last.offset_ms
        old = new
