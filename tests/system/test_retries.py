"""The retry loop of tools and background tasks."""

import asyncio

import pytest

from kvstore.system.retries import doubling, retry


@pytest.fixture
async def pauses(monkeypatch):
    """Sleeping only moves the loop's clock."""
    slept = []

    async def sleep(seconds):
        slept.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: sum(slept))
    return slept


def failing(*errors):
    remaining = list(errors)

    async def attempt():
        if remaining:
            raise remaining.pop(0)
        return "done"

    return attempt


def pause(_error, failures):
    return doubling(failures, 1, 4)


async def test_pauses_double_until_an_attempt_succeeds(pauses):
    assert await retry(failing(*map(OSError, range(1_100))), OSError, pause=pause) == "done"
    assert pauses == [1, 2] + [4] * 1_098


@pytest.mark.parametrize("limit", [{"tries": 3}, {"seconds": 3}, {"when": lambda error: error.args != (2,)}])
async def test_a_limit_raises_the_last_error_without_a_pause(pauses, limit):
    with pytest.raises(OSError, match="2"):
        await retry(failing(*map(OSError, range(9))), OSError, pause=pause, **limit)
    assert pauses == [1, 2]


@pytest.mark.parametrize("error", [KeyError, asyncio.CancelledError])
async def test_other_errors_are_not_retried(pauses, error):
    with pytest.raises(error):
        await retry(failing(error()), OSError, pause=pause)
    assert pauses == []
