"""Goal: the numbers that the README and docs/ tell are those of the code. Method: sentences are written here with the
constants in them and looked up in the pages; defaults are read out of the table of settings.
"""

from __future__ import annotations

import re

import pytest

from docs.manual.assemble import ROOT
from docs.manual.configuration import default_of
from kvstore.api.rest.arguments import STALENESS_MS_DEFAULT
from kvstore.api.rest.backup import BYTES_PER_SECOND_MAX
from kvstore.backup.directory import RESUME_MS_MAX
from kvstore.base import limits
from kvstore.base.limits import GIB, KIB, MIB
from kvstore.cli.backup import NICENESS, RATE_MIB
from kvstore.cli.settings import SETTINGS
from kvstore.host.backup import OPEN_MAX

UNITS = {"KiB": KIB, "MiB": MIB, "GiB": GIB}
SAID = {
    "README.md": (
        f"| value | {limits.VALUE_BYTES_MAX // MIB} MiB (`--max-value-bytes`",
        f"| request | {limits.REQUEST_BYTES_MAX // MIB} MiB |",
        f"| atomic batch | {limits.BATCH_OPERATIONS_MAX:,} operations",
        f"| page of a scan | {limits.SCAN_KEYS_MAX:,} keys and {limits.SCAN_BYTES_MAX // MIB} MiB",
        f"| delete-range | {limits.DELETE_RANGE_KEYS_MAX:,} keys a command",
        f"| retry of a lost answer | within {limits.SESSION_WINDOW_MS // 60_000} minutes |",
    ),
    "CHANGELOG.md": (f"`kvctl backup` takes {RATE_MIB:g} MiB a second unless told otherwise",),
    "docs/operations.md": (
        f"`--rate MIB` bounds what it reads a second ({RATE_MIB:g} unless given)",
        f"Below {100 * limits.DISK_FREE_FRACTION_MIN:g} % (or {limits.DISK_FREE_BYTES_MIN // GIB} GiB) the node",
    ),
    "docs/backup.md": (
        f"at most {RATE_MIB:g} MiB/s (the default)",
        f"share {BYTES_PER_SECOND_MAX // MIB} MiB/s",
        f"(`nice` {NICENESS})",
        f"run again within {'a day' if RESUME_MS_MAX == 86_400_000 else RESUME_MS_MAX}",
    ),
    "docs/http.md": (
        f"`max_staleness_ms` is {STALENESS_MS_DEFAULT:,} unless given",
        f"{limits.DEADLINE_MS_DEFAULT:,} ms unless `?timeout_ms=` or `Kv-Timeout-Ms` says otherwise "
        f"(1 to {limits.DEADLINE_MS_MAX:,})",
        f"(at most {limits.ROUTES_WAIT_MS_MAX:,})",
        f"| connections | {limits.CONNECTIONS_MAX:,};",
        f"{'four' if OPEN_MAX == 4 else OPEN_MAX} a node, {BYTES_PER_SECOND_MAX // MIB} MiB/s together",
    ),
}


@pytest.mark.parametrize("page", SAID)
def test_sentences_with_numbers(page: str) -> None:
    text = " ".join((ROOT / page).read_text().split())
    assert [sentence for sentence in SAID[page] if sentence not in text] == []


def test_defaults_of_settings() -> None:
    """Numbers, with or without a unit, in the table of docs/operations.md."""
    page = (ROOT / "docs" / "operations.md").read_text()
    rows = re.findall(r"^\| `--([a-z-]+)[^`]*` \| .* \| ([\d,]+)(?: (\w+))? \|$", page, re.MULTILINE)
    told = {name: int(number.replace(",", "")) * UNITS.get(unit, 1) for name, number, unit in rows}
    known = {setting.name: default_of(setting).strip("`") for setting in SETTINGS}
    assert told == {name: int(value) for name, value in known.items() if value.isdecimal()}
