"""A FastAPI service whose orders are workflows, with pydantic models throughout.

Start `kvstore dev`, install fastapi and uvicorn, run `uvicorn web_shop:app --app-dir examples`, and open /docs.
It authenticates nobody.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import Annotated

from fastapi import Depends, FastAPI, Query, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

from kvstore.client import Client, Invalid, KVError, TooLarge
from kvstore.workflows import (
    FailRun,
    NotPublished,
    RunConflict,
    RunError,
    RunNotFound,
    Worker,
    Workflows,
    current,
    publish,
    step,
    wait_signal,
    workflow,
)


class Order(BaseModel):
    customer: str = Field(min_length=1, max_length=50)
    amount: Decimal = Field(gt=0)


class Approval(BaseModel):
    approved: bool
    by: str


class Receipt(BaseModel):
    order: Order
    approved_by: str
    payment: str


@step
async def charge(order: Order) -> str:
    """Stands for a payment service. It may repeat after a crash, always with the same key."""
    return f"payment-{current().idempotency_key}"


@workflow(concurrency=2, limit_key=lambda order: order.customer)  # across all processes
async def fulfil(order: Order) -> Receipt:
    await publish("progress", "awaiting approval")
    approval = await wait_signal("approval", timeout=86_400, type=Approval)
    if not approval.approved:
        await publish("progress", "rejected")
        raise FailRun(f"rejected by {approval.by}")
    payment = await charge(order)
    await publish("progress", "paid")
    return Receipt(order=order, approved_by=approval.by, payment=payment)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with Client(os.environ.get("SHOP_ENDPOINTS", "127.0.0.1:7001")) as kv, Worker(kv, [fulfil]) as worker:
        app.state.runs = worker.runs
        yield


async def workflows(request: Request) -> Workflows[Client]:
    return request.app.state.runs


app = FastAPI(lifespan=lifespan)
Runs = Annotated[Workflows[Client], Depends(workflows)]


@app.put("/orders/{id}", status_code=202)
async def place(id: str, order: Order, runs: Runs) -> None:
    """The caller chooses the id, so repeating the request starts no second order."""
    await runs.start(fulfil, order, id=id, tags={"customer": order.customer})


@app.get("/orders")
async def orders(customer: str, runs: Runs) -> dict[str, str]:
    return {run.id: run.status for run in await runs.list(tags={"customer": customer}, limit=100)}


@app.get("/orders/{id}/progress")
async def progress(id: str, runs: Runs) -> str:
    try:
        return await runs.published(id, "progress", timeout=0, type=str)
    except TimeoutError:
        return "queued"


@app.put("/orders/{id}/approval", status_code=202)
async def approve(id: str, approval: Approval, runs: Runs) -> None:
    await runs.signal(id, "approval", approval, signal_id="approval")  # only the first one counts


@app.get("/orders/{id}/receipt")
async def receipt(id: str, runs: Runs, wait: Annotated[float, Query(ge=0, le=60)] = 10) -> Receipt:
    return await runs.result(id, timeout=wait, type=Receipt)


STATUSES = {
    RunNotFound: 404,
    RunConflict: 409,  # the order has finished
    RunError: 409,  # it failed, was cancelled or is paused
    NotPublished: 409,  # it ended while it was queued
    TimeoutError: 202,  # it has no receipt yet
    Invalid: 422,
    TooLarge: 413,
    KVError: 503,  # every request here is safe to repeat
}


async def respond(request: Request, error: Exception) -> JSONResponse:
    status = next(status for kind, status in STATUSES.items() if isinstance(error, kind))
    return JSONResponse({"detail": str(error)}, status)


for kind in STATUSES:
    app.add_exception_handler(kind, respond)
