"""The saga's checks notice a signal that a transaction loses, doubles or sends although it was abandoned."""

import io

import pytest

import jepsen
from examples import saga
from jepsen.bugs.patch import Edit, all_applied
from jepsen.saga.orders import Orders
from kvstore.workflows import Worker

SEND = "kvstore.runs.control:signal_in"
WRITE = "txn.write(deliver(stored, "


async def orders(cluster):
    async with cluster.client() as kv, Worker(kv, [saga.place_order]):
        placed = Orders(kv, 2, cluster.random, io.StringIO())
        await placed.place(2, stall_seconds=10)
        return [one for one in await placed.violations() if one.startswith("signal: order-000000")]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("before", "expected"),
    [
        ("", None),
        ("return True; ", "has [], "),
        ("txn.write(deliver(stored, replace(message, id='again')).then, keys.signals, limit); ", "(True, False)"),
        ("await txn.commit_apart(*deliver(stored, message)); return True; ", "has [(False, "),
    ],
    ids=["sound", "lost", "doubled", "apart"],
)
def test_a_fault_of_signal_in_is_detected(before, expected):
    with all_applied([Edit(SEND, WRITE, before + WRITE)] if before else []):
        (result,) = jepsen.simulate(orders, seeds=[1], faults=False)
    assert [expected in one for one in result.value] == ([True] if expected else []), result.value
