"""The three-step workflow, with steps that take and return a nested pydantic model."""

from decimal import Decimal

from pydantic import BaseModel

from benchmarks.apps import load
from kvstore.workflows import step, workflow


class Line(BaseModel):
    item: str
    quantity: int
    price: Decimal


class Order(BaseModel):
    number: int
    customer: str
    lines: list[Line]


@step
async def renumber(order: Order, digit: int) -> Order:
    return Order(number=load.append_digit(order.number, digit), customer=order.customer, lines=order.lines)


@workflow
async def three_order_steps(number: int) -> int:
    lines = [Line(item=f"item-{at}", quantity=at, price=Decimal("19.99")) for at in (1, 2, 3)]
    order = Order(number=number, customer=f"customer-{number}", lines=lines)
    for digit in load.STEPS:
        order = await renumber(order, digit)
    return order.number
