"""Links to the manual lead somewhere: those in the code, and those that readers kept from earlier releases."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from docs.manual import redirects
from docs.manual.__main__ import build
from docs.manual.assemble import ROOT, assemble, sources
from tests.upgrade.programs import RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5

MOVES = redirects.moves()


def anchor(heading):
    text = re.sub(r"\[(.+?)\]\(.+?\)", r"\1", heading)
    return re.sub(r"[-\s]+", "-", re.sub(r"[^\w\s-]", "", text).strip().lower())


def addresses():
    found = set()
    for source, page in sources().items():
        headings = re.findall(r"^##+ (.+)$", (ROOT / source).read_text(), re.MULTILINE)
        found |= {page, *(f"{page}#{anchor(heading)}" for heading in headings)}
    return found


def followed(address):
    """The rule of moved.js."""
    page, hash_, heading = address.partition("#")
    whole = MOVES.get(page, page)
    return MOVES.get(address) or (whole if "#" in whole else whole + hash_ + heading)


def search(*arguments):
    return subprocess.check_output(["git", "grep", *arguments], cwd=ROOT, text=True)


def test_each_move_leads_from_an_address_that_is_gone_to_one_that_exists():
    existing = addresses()
    assert set(MOVES) & existing == set()
    assert set(MOVES.values()) - existing == set()


def test_the_code_names_only_current_addresses():
    folders = ["kvstore", "raft", "jepsen", "benchmarks", "deploy", "Makefile", "docker-compose.yml"]
    named = {one.removeprefix("docs/") for one in search("-ohE", r"docs/[a-z/-]+\.md(#[a-z-]+)?", *folders).split()}
    assert len(named) > 40
    assert named - addresses() == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "with_headings"), [(RELEASE_0_2, False), (RELEASE_0_3, False), (RELEASE_0_4, True), (RELEASE_0_5, True)]
)
def test_the_addresses_of_a_release_still_work(release, with_headings):
    headings = re.findall(r"docs/(\S+?):#+ (.+)", search("-E", "^##+ ", release, "--", "docs/*.md"))
    old = {f"{page}#{anchor(heading)}" if with_headings else page for page, heading in headings}
    assert len(old) > 10
    existing = addresses()
    assert sorted(address for address in old if followed(address) not in existing) == []


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("chromium") is None, reason="no chromium in PATH")
async def test_a_browser_follows_the_moves(tmp_path: Path):
    playwright = pytest.importorskip("playwright.async_api")
    assemble(tmp_path / "pages")
    (config := tmp_path / "mkdocs.yml").write_text(f"INHERIT: {ROOT / 'mkdocs.yml'}\ndocs_dir: pages\nsite_dir: site\n")
    assert build(config) == 0
    async with playwright.async_playwright() as running:
        browser = await running.chromium.launch(executable_path=shutil.which("chromium"))
        for old, new in [
            ("alerts.html#kvstorenodedown", "runbooks/node-down.html"),
            ("operations.html#exit-codes", "scripting.html#exit-codes"),
            ("protocol.html#8-codes", "internals/protocol.html#8-codes"),
            ("verdict.html", "monitoring.html#the-verdict"),
            ("verdict.html#reasons", "health.html#reasons-of-the-verdict"),
            ("operations.html#settings", "operations.html#settings"),
        ]:
            page = await browser.new_page()
            await page.goto(f"{(tmp_path / 'site').as_uri()}/{old}", wait_until="commit")
            await page.wait_for_url(f"{(tmp_path / 'site').as_uri()}/{new}")
            assert await page.locator("h1").count() == 1
        await browser.close()
