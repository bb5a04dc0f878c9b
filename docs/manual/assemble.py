"""All sources of the site in one folder: the pages of docs/, those made from the code, and the project's own papers.

Links that lead out of docs/ are turned to their page of the site, or, where they lead to code, become plain text.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

from docs.manual import client_reference, commands, configuration, http_reference

ROOT = Path(__file__).parents[2]
MADE: Mapping[str, Callable[[], str]] = {
    "configuration.md": configuration.page,
    "commands.md": commands.page,
    "http-reference.md": http_reference.page,
    "client-reference.md": client_reference.page,
}
PAPERS: Mapping[str, str] = {"CHANGELOG.md": "changes.md", "CONTRIBUTING.md": "contributing.md"}
_ELSEWHERE = {"README.md#glossary": "glossary.md", "README.md": "index.md", **PAPERS}
_LINK = re.compile(r"\[([^\]]+)\]\(([^)#\s]+\.?[^)\s]*)\)")


def assemble(folder: Path) -> None:
    """`folder` is made anew."""
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(ROOT / "docs", folder, ignore=shutil.ignore_patterns("manual"))
    for page in folder.glob("*.md"):
        page.write_text(turned(page.read_text(), ROOT / "docs"))
    for paper, page_name in PAPERS.items():
        (folder / page_name).write_text(turned((ROOT / paper).read_text(), ROOT))
    (folder / "glossary.md").write_text(glossary())
    for name, make in MADE.items():
        (folder / name).write_text(make())


def glossary() -> str:
    section = re.search(r"^## Glossary\n(.*?)^## ", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    assert section is not None
    return f"# Glossary\n{section[1]}"


def turned(text: str, home: Path) -> str:
    """The text of a page that lies in `home`, for the site."""

    def turn(link: re.Match[str]) -> str:
        label, target = link.groups()
        if "://" in target or target.startswith("mailto:"):
            return link[0]
        path, hash_, anchor = target.partition("#")
        place = (home / path).resolve().relative_to(ROOT)
        if place.parts[0] == "docs":
            return f"[{label}]({'/'.join(place.parts[1:])}{hash_}{anchor})"
        found = _ELSEWHERE.get(f"{place}{hash_}{anchor}", _ELSEWHERE.get(str(place)))
        return f"[{label}]({found})" if found is not None else label

    return _LINK.sub(turn, text)
