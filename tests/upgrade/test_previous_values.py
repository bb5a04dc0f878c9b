"""A run sees the values of the release that began it, whichever worker continues it, or it pauses."""

import pytest

from kvstore.workflows import Worker
from tests.upgrade import typed_program
from tests.upgrade.libraries import both_libraries
from tests.upgrade.programs import PREVIOUS

pytestmark = pytest.mark.slow


async def test_a_run_keeps_the_values_of_the_release_that_began_it():
    async with both_libraries(PREVIOUS, typed_program) as (_, old, new):
        states = {}
        for batch, first, second in (("upgraded", old, new), ("downgraded", new, old), ("current", new, new)):
            await old("start", batch)
            await first("work", batch)
            await old("signal", batch)
            states |= await second("work", batch)
    assert [one["hinted"] for one in states.values()] == [["3.0", "APPROVED"]] * 3
    assert (states["upgraded"]["unhinted"], states["upgraded"]["secret"]) == (["1.51.5"] * 2, True)
    assert "needs a worker of release 0.7.0" in states["downgraded"]["unhinted"]
    assert states["current"]["unhinted"] == ["3.0"] * 2
    assert "CodecRequired" in states["current"]["secret"]


async def test_a_check_lists_what_changes_for_new_runs():
    async with both_libraries(PREVIOUS, typed_program) as (kv, old, _):
        await old("start", "a")
        await old("work", "a")
        report = await Worker(kv, typed_program.WORKFLOWS).check()
    reasons = {one.name: one.reason for one in report.breaches}
    assert (report.ok, sorted(reasons)) == (True, ["secret", "unhinted"])
    assert "Decimal arrives as str. A new run gets a standard class as it was returned" in reasons["unhinted"]
    assert "may hold a secret" in reasons["secret"]
