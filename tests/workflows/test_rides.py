"""examples/rides: its own tests, its program, and the excerpts in the manual."""

import re
import textwrap
from pathlib import Path

import pytest

from examples.rides.__main__ import main
from examples.rides.test_rides import *  # noqa: F403 (pytest collects only tests/)
from kvstore.testing import LocalCluster

pytestmark = pytest.mark.medium
ROOT = Path(__file__).parents[2]


async def test_the_program_can_run_twice(capsys):
    async with LocalCluster(nodes=1) as cluster:
        for trips in (1, 2):
            await main(cluster.endpoints[0])
            printed = capsys.readouterr().out
            for city in ("oslo", "lima"):
                assert f"{city}: the trip of ada is underway" in printed
                assert f"{city}: the trip of bo is cancelled" in printed
                assert f"{city}: {dict(cents=1250 * trips, trips=trips)}" in printed
            assert [printed.count(text) for text in ("is captured", "is refunded", "text to")] == [2, 2, 8]


def test_the_manual_quotes_the_source():
    """The excerpts cannot run alone. Their language is `py`, because tests/manual runs every `python` block."""
    source = "".join(path.read_text() for path in (ROOT / "examples/rides").glob("*.py"))
    excerpts = re.findall(r"^```py\n(.*?)^```$", (ROOT / "docs/example.md").read_text(), re.MULTILINE | re.DOTALL)
    assert excerpts
    for excerpt in excerpts:
        assert any(textwrap.indent(excerpt, "    " * depth) in source for depth in range(4)), excerpt
