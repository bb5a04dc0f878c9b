"""Keeps the manual's old addresses working on the site. `moved.txt` lists them.

A server never sees the part of an address after `#`, so a script on every page follows the moves.
"""

from __future__ import annotations

import json
from pathlib import Path

HERE = Path(__file__).parent
SCRIPT = "moved.js"
_STUB = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>Moved</title>
<script src="{script}"></script>
<noscript><meta http-equiv="refresh" content="0; url={target}"></noscript>
<p>This page has <a href="{target}">moved</a>.</p>
</html>
"""


def moves() -> dict[str, str]:
    """Map each old `PAGE.md` or `PAGE.md#HEADING` to its new address."""
    lines = [line.split() for line in (HERE / "moved.txt").read_text().splitlines() if line and line[0] != "#"]
    return {old: new for old, new in lines}


def write(folder: Path) -> None:
    """Add the script to the site's sources, and a stub in the place of each page that has moved."""
    table = {_on_site(old): _on_site(new) for old, new in moves().items()}
    (folder / SCRIPT).write_text(f"const MOVED = {json.dumps(table)};\n{(HERE / SCRIPT).read_text()}")
    for old, new in table.items():
        if "#" not in old:
            root = "../" * old.count("/")
            (folder / old).write_text(_STUB.format(script=root + SCRIPT, target=root + new))


def _on_site(address: str) -> str:
    return address.replace(".md", ".html")
