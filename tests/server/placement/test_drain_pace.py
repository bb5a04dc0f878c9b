"""Table test of a drain's estimated time left, given samples of (time, amount remaining)."""

import pytest

from kvstore.server.placement.drain_pace import WINDOW_SECONDS, DrainPace


@pytest.mark.parametrize(
    ("seen", "blocked", "expected"),
    [
        ([], 0, None),
        ([(0, 1_000)], 0, None),
        ([(0, 1_000), (10, 1_000)], 0, None),  # nothing has moved
        ([(0, 1_000), (10, 1_100)], 0, None),  # the data grows faster than it moves
        ([(0, 1_000), (10, 900)], 0, 90.0),
        ([(0, 1_000), (10, 900), (20, 500)], 0, 20.0),
        ([(0, 1_000), (20, 500)], 400, 4.0),
        ([(0, 1_000), (20, 500)], 500, None),  # everything that remains is blocked
        ([(0, 9_000), (100, 1_000), (100 + WINDOW_SECONDS, 400)], 0, 200.0),  # samples before the window are ignored
        ([(0, 1_000), (10, 600), (20 + WINDOW_SECONDS, 600)], 0, None),  # the drain has stalled
    ],
)
def test_pace(seen: list[tuple[float, int]], blocked: int, expected: float | None) -> None:
    pace = DrainPace()
    for now, left in seen:
        pace.look(now, left)
    now, left = seen[-1] if seen else (0.0, 1_000)
    assert pace.seconds(now, left, left - blocked) == expected
