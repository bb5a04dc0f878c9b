"""kvctl's interactive output appears on a pseudo-terminal, and restores the terminal's state."""

import re
from pathlib import Path

import pytest

from tests.cli.conftest import Kvctl
from tests.cli.terminal import CTRL_C, Terminal

OTHER_SCREEN, BACK, CURSOR = "\x1b[?1049h", "\x1b[?1049l", "\x1b[?25h"


@pytest.mark.slow
def test_top_is_redrawn_each_second_until_ctrl_c(ctl: Kvctl) -> None:
    with Terminal(ctl.endpoints, "top") as terminal:
        terminal.until(lambda text: len(set(re.findall(r"\d\d:\d\d:\d\d from n\d", text))) >= 3)
        assert BACK not in terminal.text
        terminal.press(CTRL_C)
        assert terminal.end() == 130
        assert terminal.is_as_before
    drawn, _, after = terminal.text.partition(BACK)
    assert drawn.index(OTHER_SCREEN) < drawn.index("reads/s")
    assert CURSOR in drawn + after
    assert after.endswith("kvctl: INTERRUPTED: stopped by Ctrl-C\r\n")


def test_a_backup_shows_how_far_it_is(ctl: Kvctl, tmp_path: Path) -> None:
    ctl("put", "k", "v")
    with Terminal(ctl.endpoints, "backup", str(tmp_path / "backup")) as terminal:
        assert terminal.end() == 0, terminal.text
        assert terminal.is_as_before
    assert re.search(r"backing up .*━.*%.* keys", terminal.text), terminal.text
