"""A hint may name a class that is defined later, or only for type checkers."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvstore.workflows import step, workflow

if TYPE_CHECKING:
    from sqlite3 import Connection


@step
def save(connection: Connection) -> None: ...


@workflow(concurrency=1, limit_key=lambda order: order.item)
async def fulfil(order: Order, more: list[Order] | None) -> Order | None: ...


@dataclass
class Order:
    item: str


def test_values_have_the_class_that_was_defined_later():
    sent, signature = (Order("tea"), [Order("milk")]), fulfil.signature
    assert signature.decode_arguments(signature.encode_arguments(sent)) == (sent, {})
    assert signature.decode_result(signature.encode_result(sent[0])) == sent[0]
