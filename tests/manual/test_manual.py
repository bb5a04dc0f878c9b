"""The generated pages match the code, every page is listed, and the site builds without warnings."""

import importlib.util
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import click
import pytest

from docs.manual import client_reference, commands, configuration, http_reference
from docs.manual.__main__ import build
from docs.manual.assemble import GENERATED, ROOT, assemble, rewrite_links
from kvstore import client
from kvstore.base.errors import Code
from kvstore.base.limits import Limits
from kvstore.cli.main import kvctl
from kvstore.cli.server.settings import SETTINGS
from kvstore.server.api.openapi import openapi_document
from kvstore.server.meta.settings import NAMES

DOCS = ROOT / "docs"


def headings(page: str) -> list[str]:
    return re.findall(r"^#+ (.+)$", re.sub(r"^```.*?^```$", "", page, flags=re.MULTILINE | re.DOTALL), re.MULTILINE)


def test_the_configuration_reference_has_every_setting_with_its_default() -> None:
    page = configuration.page()
    for setting in SETTINGS:
        section = page.split(f"### {setting.name}\n")[1].split("\n### ")[0]
        assert setting.flag in section
        assert f"`{setting.variable}`" in section
        stated = re.search(r"\[([^\]]+)\]$", setting.help)
        if stated is not None and (found := re.fullmatch(r"[\d]+|[\w.:]+", stated[1])) is not None:
            assert f"`{found[0]}` |" in section, (setting.name, stated[1])  # --help states the real default
    for name in (*NAMES, *(code.name for code in Code)):
        assert f"| `{name}` |" in page, name
    assert re.search(r"^\| `dead_after_seconds` \|[^|]+\|[^|]+\| \w.+ \|$", page, re.MULTILINE), "no description"
    assert "| `KEY_BYTES_MAX` | 480 |" in page


def test_the_command_reference_has_every_command() -> None:
    found = headings(commands.page())
    assert {"kvstore serve", "kvctl put", "kvctl node drain"} <= set(found)
    assert {f"kvctl {name}" for name in kvctl.list_commands(click.Context(kvctl))} <= set(found)


def test_the_http_reference_has_every_operation_and_no_broken_schema_link() -> None:
    page = http_reference.page()
    found = headings(page)
    for path, item in openapi_document(Limits())["paths"].items():
        for method in set(item) & {"get", "put", "post", "delete", "patch", "head"}:
            assert f"{method.upper()} {path}" in found
    names = {heading.lower() for heading in found}
    assert set(re.findall(r"\]\(#([\w-]+)\)", page)) <= names


def test_the_guide_to_rest_names_every_path() -> None:
    page = (DOCS / "http.md").read_text()
    assert [path for path in openapi_document(Limits())["paths"] if path not in page] == []


def test_the_client_reference_has_everything_that_is_exported_and_every_method() -> None:
    page = client_reference.page()
    found = headings(page)
    assert set(client.__all__) <= set(found)
    for method in {name for name in vars(client.Client) if not name.startswith("_")} - client_reference.INTERNAL:
        assert f"Client.{method}" in found
        assert f"SyncClient.{method}" in found or method == "open", method
    assert "gc=False" not in page, "a docstring was inherited from msgspec"
    assert "\n## DiskFull\n" in page
    assert "`DISK_FULL`: " in page
    assert "`'linearizable'` or `'stale'`" in page
    assert "    message: str = ''," in page, "defaults are quoted, annotations are not"
    assert "self" not in re.findall(r"\w+", " ".join(re.findall(r"^```python\n(.*?)^```", page, re.M | re.S)))


@pytest.mark.parametrize(
    ("source", "link", "rewritten"),
    [
        ("docs/a.md", "../CHANGELOG.md#050", "[x](changes.md#050)"),
        ("docs/a.md", "internals/state.md#bytes", "[x](internals/state.md#bytes)"),
        ("docs/a.md", "../kvstore/node/node.py", "x"),
        ("docs/a.md", "http://x", "[x](http://x)"),
        ("docs/a.md", "../README.md#limits", "[x](index.md)"),
        ("docs/runbooks/a.md", "../limits.md#memory", "[x](../limits.md#memory)"),
        ("docs/runbooks/a.md", "../../jepsen/README.md#faults", "[x](../internals/harness.md#faults)"),
        ("jepsen/README.md", "../docs/leases.md", "[x](../leases.md)"),
        ("CHANGELOG.md", "docs/runbooks/a.md", "[x](runbooks/a.md)"),
    ],
)
def test_links_are_rewritten_for_the_site(source, link, rewritten) -> None:
    assert rewrite_links(f"[x]({link})", source) == rewritten


def test_the_menu_has_every_page_but_the_contributors(tmp_path: Path) -> None:
    menu = re.findall(r"^ +- ([\w/-]+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    assert len(menu) == len(set(menu))
    assemble(site := tmp_path / "manual")
    pages = {page.relative_to(site).as_posix() for page in site.rglob("*.md")}
    internals = {page for page in pages if page.startswith("internals/")}
    assert pages - internals - {"contributing.md"} == set(menu) >= set(GENERATED)
    assert internals <= set(re.findall(r"[\w/-]+\.md", (site / "contributing.md").read_text()))


def test_the_front_page_lists_every_page_in_its_section_of_the_menu() -> None:
    written = {page.name for page in DOCS.glob("*.md")} - {"index.md"}

    def sections(heading: str, text: str) -> list[tuple[str, set[str]]]:
        _, *parts = re.split(heading, text, flags=re.MULTILINE)
        pages = [set(re.findall(r"[\w/-]+\.md", part)) & written for part in parts[1::2]]
        return list(zip(parts[::2], pages, strict=True))

    front = sections(r"^## (.+)$", (DOCS / "index.md").read_text())
    assert front == sections(r"^  - ([\w ]+):$", (ROOT / "mkdocs.yml").read_text().partition("\nnav:")[2])
    assert set().union(*(pages for _, pages in front)) == written
    readme = (ROOT / "README.md").read_text()
    assert re.findall(r"^\| ([\w ]+) \| \[", readme, re.MULTILINE) == [name for name, _ in front]


@pytest.mark.parametrize("runbook", sorted((DOCS / "runbooks").glob("*.md")), ids=lambda page: page.name)
def test_a_runbook_begins_with_its_steps_and_can_be_found(runbook: Path) -> None:
    introduction, _, rest = runbook.read_text().partition("\n## ")
    assert rest.startswith("Steps\n\n1. ")
    assert len(introduction.split()) < 80
    assert f"(runbooks/{runbook.name})" in (DOCS / "failures.md").read_text() + (DOCS / "alerts.md").read_text()


def test_the_policies_of_a_bucket_cover_the_location_of_the_guides() -> None:
    (allowed,) = set(re.findall(r"arn:aws:s3:::(\S+)/\*", (DOCS / "buckets.md").read_text()))
    guides = ["buckets.md", "production.md", "standby.md", *(DOCS / "runbooks").glob("*.md")]
    assert {url for page in guides for url in re.findall(r"s3://([a-z/]+)", (DOCS / page).read_text())} == {allowed}


@pytest.mark.slow
@pytest.mark.skipif(importlib.util.find_spec("mkdocs") is None, reason="mkdocs is not installed (make docs does so)")
def test_the_site_builds_without_a_warning_and_loads_nothing_from_elsewhere() -> None:
    built = subprocess.run([sys.executable, "-m", "docs.manual"], cwd=ROOT, capture_output=True, text=True, timeout=120)
    assert (built.returncode, built.stdout, built.stderr) == (0, "", "")
    pages = list((ROOT / "site").rglob("*.html"))
    assert len(pages) > 25
    for page in pages:
        loaded = re.findall(r'<(?:script|link|img)[^>]+(?:src|href)="([^"]+)"', page.read_text())
        assert not [one for one in loaded if urlsplit(one).netloc], page.name


@pytest.mark.slow
@pytest.mark.parametrize(("link", "exit_code"), [("index.md#top", 0), ("index.md#gone", 1), ("gone.md", 1)])
def test_a_broken_link_fails_the_build(tmp_path, capsys, link, exit_code) -> None:
    (tmp_path / "pages").mkdir()
    (tmp_path / "pages" / "index.md").write_text(f"# Top\n\n[text]({link})\n")
    config = tmp_path / "mkdocs.yml"
    config.write_text(f"INHERIT: {ROOT / 'mkdocs.yml'}\ndocs_dir: pages\nsite_dir: site\nnav: [index.md]\n")
    assert build(config) == exit_code
    assert (link in capsys.readouterr().err) == bool(exit_code)
