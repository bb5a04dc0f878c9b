"""The polling helpers of kvstore.testing."""

import asyncio
from functools import partial

import pytest

from kvstore.testing.polling import eventually, until


async def test_until_polls_functions_and_coroutines():
    plain, awaited = [1, 0, 0], [1, 0, 0]
    await until(plain.pop)
    await until(lambda: asyncio.sleep(0, awaited.pop()))
    assert plain == awaited == []


def test_eventually_returns_the_first_true_value():
    assert eventually(["late", "first", None].pop) == "first"


async def test_a_timeout_says_what_was_awaited():
    def has_leader(shard):
        return False

    with pytest.raises(TimeoutError, match=r"after 0.01 s .*lambda: has_leader\(2\).*test_polling.py:\d+"):
        await until(lambda: has_leader(2), seconds=0.01)
    with pytest.raises(TimeoutError, match="def has_leader"):
        eventually(partial(has_leader, 2), seconds=0)
    with pytest.raises(TimeoutError, match=r"waiting until the node answers$"):
        await until(asyncio.Event().wait, seconds=0.01, what="the node answers")


async def test_a_timeout_of_the_condition_itself_is_kept():
    async def request():
        raise TimeoutError("no response")

    with pytest.raises(TimeoutError, match=r"^no response$"):
        await until(request)
