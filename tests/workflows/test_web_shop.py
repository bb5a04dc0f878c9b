"""examples/web_shop.py, through its HTTP interface."""

import httpx
import pytest

from examples.web_shop import app
from kvstore.client import Unavailable
from kvstore.testing import LocalCluster

YES, NO = {"approved": True, "by": "eve"}, {"approved": False, "by": "eve"}


@pytest.fixture
async def shop(monkeypatch):
    async with LocalCluster(nodes=1) as cluster:
        monkeypatch.setenv("SHOP_ENDPOINTS", cluster.endpoints[0])
        http = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")
        async with app.router.lifespan_context(app), http:
            yield http


async def place(shop, id, customer="ada", amount="19.90"):
    return (await shop.put(f"/orders/{id}", json={"customer": customer, "amount": amount})).status_code


async def progress(shop, id):
    return (await shop.get(f"/orders/{id}/progress")).json()


async def admitted(shop, id):
    await app.state.runs.published(id, "progress", timeout=60)
    return await progress(shop, id) == "awaiting approval"


async def test_a_third_order_of_a_customer_waits_for_a_slot(shop):
    for id in ("a1", "a1", "a2"):
        assert await place(shop, id) == 202
        assert await admitted(shop, id)
    assert (await place(shop, "a3"), await place(shop, "b1", "bo")) == (202, 202)
    assert await admitted(shop, "b1")
    assert await progress(shop, "a3") == "queued"
    assert (await shop.put("/orders/a1/approval", json=YES)).status_code == 202
    receipt = (await shop.get("/orders/a1/receipt?wait=60")).json()
    assert receipt.pop("payment").startswith("payment-")
    assert receipt == {"order": {"customer": "ada", "amount": "19.90"}, "approved_by": "eve"}
    assert await progress(shop, "a1") == "paid"
    assert await admitted(shop, "a3")
    listed = (await shop.get("/orders?customer=ada")).json()
    assert (sorted(listed), listed["a1"]) == (["a1", "a2", "a3"], "completed")


async def test_errors_become_statuses(shop, monkeypatch):
    assert [await place(shop, "a", amount="0"), await place(shop, "a" * 300), await place(shop, "a")] == [422, 422, 202]
    assert (await shop.get("/orders/missing/progress")).status_code == 404
    assert (await shop.get("/orders/a/receipt?wait=0")).status_code == 202
    assert (await shop.put("/orders/a/approval", json={"approved": "perhaps"})).status_code == 422
    await shop.put("/orders/a/approval", json=NO)
    failed = await shop.get("/orders/a/receipt?wait=60")
    assert (failed.status_code, failed.json()) == (409, {"detail": "run 'a' failed: FailRun: rejected by eve"})
    assert await progress(shop, "a") == "rejected"

    async def unavailable(*_, **__):
        raise Unavailable("no leader")

    monkeypatch.setattr(app.state.runs, "start", unavailable)
    assert await place(shop, "b") == 503
    assert (await shop.get("/openapi.json")).status_code == 200
