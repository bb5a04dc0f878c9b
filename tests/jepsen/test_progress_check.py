"""The progress checker reports each violated requirement, and nothing that the guarantee allows.

The histories are scripted: n3 is faulty from second 0, and shard 2 is the only shard.
"""

import random

import pytest

from jepsen.faults import permanent
from jepsen.workloads.progress import Progress
from jepsen.workloads.progress_check import CLIENT, flush_delay
from tests.jepsen.scripted_histories import history

END = 40
RENEWED = ["ok"] * END


def check(*probes, fault="pause", leader="n1", majority=True, leases=(RENEWED,), layouts=range(END), delay=0):
    """A probe is (f, node, begin, end, output). A lease is the outcomes of its calls, one a second."""
    rows = [
        [2, 5, [["renew", None, at - END, at - END + 0.1, outcome] for at, outcome in enumerate(lease) if outcome]]
        for lease in leases
    ]
    probes += (("inject", None, 0, 0, [["n1", "n2"], [[fault, "n3", ["details"]]]]), ("drain", None, END, END, rows))
    probes += tuple(("layout", None, at, at, [[2, majority, leader]]) for at in layouts)
    steps = [
        step
        for process, (f, node, begin, end, output) in enumerate(probes)
        for step in (
            (process, "invoke", f, node, delay if f == "inject" else 2, begin * 1_000),
            (process, "ok", f, node, output, end * 1_000),
        )
    ]
    return Progress(random.Random(1)).judge(history(*sorted(steps, key=lambda step: step[-1]))).lines


def expect(lines, complaint):
    assert [complaint in line for line in lines] == ([] if complaint is None else [True]), lines


def failed(node, at=25):
    return "serve", node, at, at + 5, "a write got no answer"


def polls(node, seconds, refusal=None):
    return [("ready", node, at, at, refusal) for at in seconds]


def test_a_failure_names_the_node_the_shard_and_the_faults():
    assert check(failed("n2"), failed("n2", 32)) == [
        "healthy n2 did not serve shard 2 2 times, first 25 s after the last fault: a write got no answer. "
        'Permanent faults: pause on n3 ["details"]'
    ]


@pytest.mark.parametrize(
    ("probes", "complaint"),
    [
        ([("serve", "n1", 25, 26, None)], None),
        ([failed("n1", 19)], None),
        ([failed("n1", 20)], "healthy n1 did not serve"),
        ([failed("n1"), *polls("n1", [27], "503")], "healthy n1 did not serve"),
        ([failed(CLIENT)], "the client did not serve"),
        ([failed("n3"), *polls("n3", range(END))], "ready n3 did not serve"),
        ([failed("n3"), *polls("n3", range(25, 31)), *polls("n3", [24, 31], "503")], "ready n3 did not serve"),
        ([failed("n3"), *polls("n3", [25, 26]), *polls("n3", [29], "503")], None),
        ([failed("n3"), *polls("n1", range(END))], None),
        (polls("n2", range(22), "503"), None),
        (polls("n2", range(26), "503"), "healthy n2 was not ready"),
        ([*polls("n2", [22, 24, 26, 28], "503"), *polls("n2", [25])], None),
        (polls("n3", range(END), "503"), None),
    ],
)
def test_service_and_readiness(probes, complaint):
    expect(check(*probes), complaint)


@pytest.mark.parametrize(
    ("done", "others", "majority", "complaint"),
    [
        (0, 10, True, "all 10 changes of the workload lock"),
        (1, 99, True, None),
        (0, 9, True, None),
        (0, 99, False, None),
    ],
)
def test_workloads(done, others, majority, complaint):
    expect(check(("work", None, 20, END, [["lock", done, others]]), majority=majority), complaint)


def test_a_phase_that_never_ran_is_no_pass():
    assert Progress(random.Random(1)).judge(history()).valid is None


def test_nothing_is_demanded_of_a_shard_without_a_healthy_majority():
    lost = ["ok", *["unknown"] * 5, "gone"]
    assert check(failed("n1"), majority=False, fault="clock", leader="n3", leases=[lost]) == []


@pytest.mark.parametrize(
    ("fault", "layouts", "complaint"),
    [
        ("stall-state", range(END), "sick n3 still led shard 2"),
        ("stall-state", range(29), None),
        ("slow", range(END), None),
        ("slow", range(19), "did not list their shards"),
    ],
)
def test_leaders(fault, layouts, complaint):
    expect(check(fault=fault, leader="n3", layouts=layouts), complaint)


@pytest.mark.parametrize(
    ("fault", "flush_ms", "led", "complaint"),
    [
        ("stall-state", 5_000, 49, None),
        ("stall-state", 5_000, 51, "still led"),
        ("stall-state", 1_000, 31, "still led"),
        ("stall-log", 5_000, 31, "still led"),
    ],
)
def test_a_stalled_state_file_shows_only_at_a_flush_which_may_be_postponed(fault, flush_ms, led, complaint):
    delay = flush_delay([fault, "stall-state"], flush_ms)
    expect(check(fault=fault, leader="n3", layouts=range(led), delay=delay), complaint)


@pytest.mark.parametrize(
    ("leases", "complaint"),
    [
        ([["ok", *["unknown"] * 9, *["ok"] * 30]], None),
        ([["ok", *["unknown"] * 9, "gone"], RENEWED], "a lease in shard 2 was lost although"),
        ([["ok", *[None] * 9, "gone"], RENEWED], None),
        ([["ok", "gone"]], "early"),
        ([["ok", *["unknown"] * 39]], "could not be renewed"),
        ([], "no lease was granted"),
    ],
)
def test_leases(leases, complaint):
    expect(check(leases=leases), complaint)


@pytest.mark.parametrize("count", [3, 4, 5, 9])
def test_the_faults_leave_a_majority_and_usually_hit_the_leader(count):
    nodes, hits = [f"n{number}" for number in range(count)], 0
    for seed in range(100):
        rng = random.Random(seed)
        minority = permanent.minority(rng, nodes, ["n1"])
        sick = {one.node(minority) for one in permanent.draw(rng, ["kill", "pause"])}
        assert 0 < len(sick) < min(3, count / 2)
        hits += "n1" in sick
    assert 50 < hits < 100
