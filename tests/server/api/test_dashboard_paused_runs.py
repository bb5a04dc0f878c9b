"""The dashboard finds the keyspaces that have paused runs."""

import asyncio
from collections import Counter
from typing import Any
from urllib.parse import urlsplit

import pytest

from kvstore.runs import queries
from kvstore.runs.keys import PARTITIONS, RunKeys
from kvstore.server.meta.policy import Grant
from tests.server.api.browsers import MARKS, POLL_PATIENCE_MS, Looker, log_in, says
from tests.server.api.browsers import browser as browser
from tests.server.service.secured import CREDENTIALS, credential, secured, token
from tests.workflows.stored_runs import store

pytestmark = MARKS


def id_in(partition: int) -> str:
    return next(run_id for number in range(1_000) if RunKeys(run_id := f"é/{number}").partition == partition)


@pytest.mark.slow
async def test_paused_runs_are_found_in_every_keyspace(browser: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "LIST_ROUNDS_MAX", 1)
    monkeypatch.setattr(queries, "ROUND_KEYS", 2)  # so that one page of the list does not reach an old run
    look, names = Looker(browser), [f"tenant-{number}" for number in range(1, 13)]
    async with secured() as api, api.cluster.client(token=token("root")) as kv:
        await api.set_credentials(CREDENTIALS | {"ops": credential("ops", Grant("tenant-*", "read", b"workflows/"))})
        for name in (*reversed(names), "other"):
            await kv.create_keyspace(name)
        for name in ("tenant-1", "tenant-10"):
            await asyncio.gather(*(store(kv.in_keyspace(name), str(one), "job", one) for one in range(100)))
        old = id_in(PARTITIONS - 1)
        for name, run_id in ("tenant-2", id_in(0)), ("tenant-10", old), ("tenant-3", "1"), ("other", "1"):
            await store(kv.in_keyspace(name), run_id, "broken", 3_600, paused=True)
        assert await api.status("root", "PATCH", "/v1/keyspaces/tenant-3", json={"suspended": True}) == 200

        page = await look.open(f"{api.cluster.endpoints[0]}/#/workflows")
        page.set_default_timeout(POLL_PATIENCE_MS)
        paths = Counter[str]()
        page.on("request", lambda request: paths.update([urlsplit(request.url).path]))
        await log_in(page, token("ops"))
        await page.dblclick("#paused-find")
        await says(page, "#paused-note", "2 of 11 keyspaces had paused runs. 1 could not be searched.")
        links = page.locator("#paused-keyspaces a")
        assert await links.all_inner_texts() == ["tenant-2", "tenant-10", "tenant-3: not searched"]
        assert "suspended" in await links.last.get_attribute("title")
        assert [paths[f"/v1/kv/{name}"] for name in ("tenant-1", "tenant-4", "other")] == [PARTITIONS, 1, 0]

        await links.first.click()
        await says(page, "#runs", id_in(0))
        await links.nth(1).click()
        await page.locator("#paused-older").get_by_text(old).click()
        await says(page, "#runs-title", f"Runs in tenant-10 / {old}")
        await says(page, "#run-facts", "paused")

        await page.go_back()
        assert await page.locator("#runs-keyspace option").all_inner_texts() == names
        await page.locator("#runs-keyspace").press_sequentially("tenant-12")
        await page.wait_for_url("**keyspace=tenant-12*")
        await look.close()
    assert [text for text in look.complaints if "Failed to load resource" not in text] == []
