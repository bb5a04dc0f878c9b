"""Collects the site's sources in one directory: docs/, the generated pages and the top-level documents.

A link that leaves docs/ is redirected to the matching site page, or becomes plain text if there is none.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

from docs.manual import client_reference, commands, configuration, http_reference

ROOT = Path(__file__).parents[2]
GENERATED: Mapping[str, Callable[[], str]] = {
    "configuration.md": configuration.page,
    "commands.md": commands.page,
    "http-reference.md": http_reference.page,
    "client-reference.md": client_reference.page,
}
TOP_LEVEL: Mapping[str, str] = {"CHANGELOG.md": "changes.md", "CONTRIBUTING.md": "contributing.md"}
_SITE_NAMES = {"README.md": "index.md", **TOP_LEVEL}
_LINK = re.compile(r"\[([^\]]+)\]\(([^)#\s]+\.?[^)\s]*)\)")


def assemble(folder: Path) -> None:
    """Replace `folder` with the current sources."""
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(ROOT / "docs", folder, ignore=shutil.ignore_patterns("manual"))
    for page in folder.glob("*.md"):
        page.write_text(rewrite_links(page.read_text(), ROOT / "docs"))
    for source, page_name in TOP_LEVEL.items():
        (folder / page_name).write_text(rewrite_links((ROOT / source).read_text(), ROOT))
    for name, make in GENERATED.items():
        (folder / name).write_text(make())


def rewrite_links(text: str, home: Path) -> str:
    """Rewrite the relative links of a page in the directory `home` for the site."""

    def rewrite(link: re.Match[str]) -> str:
        label, target = link.groups()
        if "://" in target or target.startswith("mailto:"):
            return link[0]
        path, hash_, anchor = target.partition("#")
        place = (home / path).resolve().relative_to(ROOT)
        if place.parts[0] == "docs":
            return f"[{label}]({'/'.join(place.parts[1:])}{hash_}{anchor})"
        found = _SITE_NAMES.get(str(place))
        return f"[{label}]({found})" if found is not None else label

    return _LINK.sub(rewrite, text)
