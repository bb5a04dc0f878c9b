"""Golden transcripts of everything that small groups send, store and apply.

Each file in data/ is one scenario. After a change, run `pytest tests/raft --rewrite` and review the diff.
"""

from pathlib import Path

import pytest

from .interaction.commands import Environment
from .interaction.script import rewritten

DATA = Path(__file__).parent / "data"


@pytest.mark.parametrize("path", sorted(DATA.glob("*.txt")), ids=lambda path: path.stem)
def test_transcript(path: Path, request: pytest.FixtureRequest) -> None:
    recorded = path.read_text()
    printed = rewritten(recorded, Environment().run)
    if request.config.getoption("--rewrite", default=False):
        path.write_text(printed)
        return
    assert printed == recorded
