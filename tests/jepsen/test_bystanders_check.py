"""The `bystanders` checker reports each kind of harm, and excuses only what the manual excuses."""

import asyncio
import random

import pytest

from jepsen.sim.loop import simulated
from jepsen.workloads.base import EtcdAccess
from jepsen.workloads.bystanders import ETCD
from kvstore.base.errors import KVError, LeaseNotFound, Overloaded, Timeout, Unavailable
from tests.jepsen.scripted_histories import judge

DRAIN_SECONDS = 100
EVENTS = [["k", 1, 1], ["k", 2, 2]]


def check(*, leases=(), watches=(), snapshots=(), fault=None):
    """`fault` is (name, begin, end, *details), or a list of them."""
    steps = []
    for name, begin, end, *details in [fault] if isinstance(fault, tuple) else fault or ():
        steps += [
            ("nemesis", "invoke", name, None, details, begin * 1_000),
            ("nemesis", "info", name, None, None, end * 1_000),
        ]
    steps += [
        (0, "invoke", "drain", None, None, DRAIN_SECONDS * 1_000),
        (0, "ok", "drain", None, [list(leases), list(watches), list(snapshots)], DRAIN_SECONDS * 1_000),
    ]
    return judge("bystanders", *steps)[1]


def lease(*outcomes, period=1):
    """Granted at second 50, then renewed once a period."""
    calls = [("grant", "ok"), *(("renew", one) for one in outcomes)]
    times = [50 - DRAIN_SECONDS + period * at for at in range(len(calls))]
    return [
        "shop",
        5,
        [[action, None, at, at + 0.1, outcome] for (action, outcome), at in zip(calls, times, strict=True)],
    ]


UNANSWERED = lease(*["unknown"] * 5, "gone")


@pytest.mark.parametrize(
    ("held", "fault", "complaint"),
    [
        (lease("ok", "shed", "unknown", "ok"), None, None),
        (lease("ok", "gone"), ("kill-all", 40, 60), "early"),
        (UNANSWERED, None, "no fault was in the way"),
        (UNANSWERED, ("split", 50, 55), "no fault was in the way"),
        (UNANSWERED, ("kill-all", 30, 40), "no fault was in the way"),
        (UNANSWERED, ("kill-all", 57, 60), "no fault was in the way"),
        (UNANSWERED, ("kill-all", 52, 53), "faults nearby: kill-all"),
        (UNANSWERED, ("pause", 40, 60), "faults nearby: pause"),
        (UNANSWERED, [("kill", at, at + 1) for at in (50, 52, 54)], "no fault was in the way"),
        (UNANSWERED, [("kill", at, at + 1) for at in (50, 51, 52, 54)], None),
        (UNANSWERED, ("flapping", 40, 48), None),
        (UNANSWERED, ("partition-clients", 51, 54), None),
        (UNANSWERED, ("partition-clients", 40, 52), "no fault was in the way"),
        (UNANSWERED, ("partition-halves", 40, 60, "n1>n2", "clients>n2", "clients>n3"), None),
        (UNANSWERED, ("partition-halves", 40, 60, "n1>n2", "clients>n1"), "no fault was in the way"),
        ([ETCD, *UNANSWERED[1:]], ("kill", 40, 48), "faults nearby: kill"),
        ([ETCD, *UNANSWERED[1:]], ("partition-clients", 51, 54), None),
        (lease("unknown", "gone", period=3), None, None),
        (lease(*["shed"] * 5, "gone"), ("kill", 40, 60), "refused as overloaded"),
        (lease("shed", *["unknown"] * 4, "gone"), ("partition-clients", 40, 60), None),
    ],
)
def test_leases(held, fault, complaint):
    lines = check(leases=[held], fault=fault)
    assert [complaint in line for line in lines] == ([] if complaint is None else [True])


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ((Unavailable, "silent", None), None),
        ((None, LeaseNotFound, None), LeaseNotFound),
        ((Unavailable, "silent", Overloaded), Overloaded),
        ((Unavailable, "silent"), Timeout),
        ((Unavailable,), Unavailable),
    ],
)
@simulated
async def test_the_etcd_holder_renews_through_every_node_and_is_never_late(monkeypatch, answers, expected):
    from jepsen.workloads.etcd_client import EtcdClient, EtcdRenewer

    async def renew(client, lease):
        if (answer := answers[int(client._node)]) == "silent":
            await asyncio.sleep(60)
        elif answer:
            raise answer("no")

    monkeypatch.setattr(EtcdClient, "renew", renew)
    renewer = EtcdRenewer(EtcdAccess(lambda: map(str, range(len(answers))), None, random.Random(1)), 2.0)
    outcome = None
    try:
        await asyncio.wait_for(renewer.renew(7), 2.1)
    except KVError as error:
        outcome = type(error)
    assert outcome is expected


@pytest.mark.parametrize(
    ("events", "error", "fault", "complaint"),
    [
        (EVENTS, None, None, None),
        (EVENTS[1:], None, None, "delivered version 2 of k after 0"),
        (EVENTS[:1], None, None, "did not deliver version 2"),
        (EVENTS[:1], "COMPACTED", ("kill", 1, 2), "ended with COMPACTED"),
        (EVENTS[:1], "COMPACTED", ("disk-full", 1, 2), None),
        (EVENTS[:1], "OVERLOADED", ("disk-full", 1, 2), "ended with OVERLOADED"),
    ],
)
def test_watches(events, error, fault, complaint):
    lines = check(watches=[["shop", events, EVENTS[1:], error]], fault=fault)
    assert [complaint in line for line in lines] == ([] if complaint is None else [True])


def test_snapshots():
    assert check(snapshots=[["shop", ["1", "1"]]]) == []
    assert check(snapshots=[["shop", ["1", "COMPACTED"]]], fault=("disk-full", 1, 2)) == []
    assert check(snapshots=[["shop", ["1", "COMPACTED"]]]) == ["an open snapshot of shop was compacted"]
    assert check(snapshots=[["shop", ["1", "2"]]]) == ["an open snapshot of shop changed: ['1', '2']"]
