"""A node repeats a forwarded read while the leader has no memory for its reply."""

import pytest
from msgspec.structs import replace

from jepsen.sim.loop import simulated
from kvstore.base.errors import Code, Overloaded
from kvstore.operations import Get
from kvstore.server.replica.requests import refusal
from kvstore.server.resources.waiting_reads import UNREAD_REPLIES
from tests.server.router.scripted import OK, Script, router_with

NO_MEMORY = replace(refusal(0, Code.OVERLOADED), reason=UNREAD_REPLIES)


@simulated
async def test_the_read_is_repeated_until_its_timeout():
    script = Script(NO_MEMORY, NO_MEMORY, OK)
    await router_with(script).query("default", [Get(0, b"k")], timeout_ms=1_000)
    assert len(script.asked) == 3
    with pytest.raises(Overloaded):
        await router_with(Script(NO_MEMORY)).query("default", [Get(0, b"k")], timeout_ms=1_000)
