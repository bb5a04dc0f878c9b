"""The dashboard in a browser, for a caller whose grant is a pattern."""

from typing import Any

import pytest

from kvstore.server.meta.policy import Grant
from tests.server.api.browsers import MARKS, Looker, log_in, says
from tests.server.api.browsers import browser as browser
from tests.server.service.secured import credential, secured, token

pytestmark = MARKS


@pytest.mark.slow
async def test_the_menu_has_the_keyspaces_that_match(browser: Any) -> None:
    look = Looker(browser)
    async with secured(dashboard_writes=True) as api:
        await api.set_credentials({"app": credential("app", Grant("tenant-*", "write", b"a/"))})
        for name in ("tenant-1", "other"):
            assert await api.status("root", "PUT", f"/v1/keyspaces/{name}") == 200
        assert await api.status("root", "PUT", "/v1/kv/tenant-1/a%2Fseventeen", data=b"1") < 300
        page = await look.open(f"{api.cluster.endpoints[0]}/#/keys")
        await log_in(page, token("app"))
        await says(page, "#found", "seventeen")
        assert await page.locator("#new").is_visible()
        assert await api.status("root", "PUT", "/v1/keyspaces/tenant-2") == 200
        await says(page, "#grants", "tenant-2: a/ (write)")
        assert await page.locator("#keyspace option").all_inner_texts() == ["tenant-1", "tenant-2"]
        await look.close()
    assert [text for text in look.complaints if "status of 401" not in text] == []
