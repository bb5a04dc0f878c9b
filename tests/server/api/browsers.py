"""Headless Chromium for the dashboard's tests. They are skipped if it or Playwright is missing."""

import os
import shutil
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

playwright = pytest.importorskip("playwright.async_api", reason="playwright is not installed (pip install .[test])")
found = os.environ.get("KVSTORE_CHROMIUM") or shutil.which("chromium") or shutil.which("chromium-browser")
MARKS = [
    pytest.mark.skipif(found is None, reason="no chromium in PATH; KVSTORE_CHROMIUM names one elsewhere"),
    pytest.mark.asyncio(loop_scope="module"),
]
DESK, PHONE = {"width": 1_360, "height": 900}, {"width": 360, "height": 740}
PATIENCE_MS = 10_000  # default timeout, generous enough for a shared machine
POLL_PATIENCE_MS = 30_000  # after a slow response, the Workflows view pauses for up to 10 s


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Any]:
    async with playwright.async_playwright() as running:
        chromium = await running.chromium.launch(executable_path=found, args=["--no-sandbox"])
        yield chromium
        await chromium.close()


class Looker:
    """Opens pages and collects their errors."""

    def __init__(self, browser: Any) -> None:
        self._browser = browser
        self._contexts: list[Any] = []
        self.complaints: list[str] = []

    async def open(self, url: str, *, size: dict[str, int] | None = None, theme: str = "light") -> Any:
        context = await self._browser.new_context(viewport=size or DESK, color_scheme=theme, reduced_motion="reduce")
        self._contexts.append(context)
        page = await context.new_page()
        page.set_default_timeout(PATIENCE_MS)
        page.on("console", lambda message: self.complaints.append(f"{message.type}: {message.text}"))
        page.on("pageerror", lambda error: self.complaints.append(str(error)))
        await page.add_init_script(
            "addEventListener('securitypolicyviolation', (e) => console.error('policy', e.violatedDirective))"
        )
        await page.goto(url)
        return page

    async def close(self) -> None:
        for context in self._contexts:
            await context.close()


async def says(page: Any, selector: str, text: str) -> None:
    """Wait until an element that matches `selector` contains `text`."""
    await page.locator(selector, has_text=text).first.wait_for()


async def log_in(page: Any, token: str) -> None:
    await page.fill("#token", token)
    await page.press("#token", "Enter")
