"""Both injectors, `--help` and the manual agree with the fault catalogue; partitions have the stated shapes."""

import random
from pathlib import Path

import pytest
from click.testing import CliRunner

from jepsen.commands import jepsen
from jepsen.faults import catalogue, network
from jepsen.real import nemeses
from jepsen.sim import faults


@pytest.mark.parametrize(("command", "implemented"), [("run", nemeses.NEMESES), ("simulate", faults.FAULTS)])
def test_help_describes_exactly_the_implemented_faults(command: str, implemented: dict[str, type]) -> None:
    output = CliRunner().invoke(jepsen, [command, "--help"]).output
    assert {name for name, spec in catalogue.CATALOGUE.items() if spec.description in output} == set(implemented)


def test_the_guide_names_every_fault() -> None:
    page = (Path(__file__).parents[2] / "jepsen" / "README.md").read_text()
    assert [name for name in catalogue.CATALOGUE if f"`{name}`" not in page] == []


def test_missing_unlisted_and_duplicate_classes_are_rejected() -> None:
    kill, *rest = faults.FAULTS.values()
    unlisted = nemeses.NEMESES["vanish"]
    for classes, name in ((rest, "kill"), ([kill, unlisted, *rest], "vanish"), ([kill, kill, *rest], "kill")):
        with pytest.raises(ValueError, match=f": {name}$"):
            catalogue.register("sim", classes)


def test_groups_keep_their_released_members_and_order() -> None:
    shapes = ("one", "halves", "leader", "ring", "one-way", "bridge", "clients")
    assert faults.GROUPS["partition"] == tuple(f"partition-{shape}" for shape in shapes)
    assert set(nemeses.GROUPS["partition"]) == {*faults.GROUPS["partition"], "flapping"}
    assert " ".join(faults.GROUPS["disk"]) == "slow-disk disk-full disk-over-full failed-fsync wipe bit-flip"
    real = "wipe bit-flip bad-page truncate disk-full slow-fsync failed-fsync lost-writes"
    assert " ".join(nemeses.GROUPS["disk"]) == real


@pytest.mark.parametrize(
    ("injector", "classes", "base"), [("real", nemeses.NEMESES, nemeses.Nemesis), ("sim", faults.FAULTS, faults.Fault)]
)
def test_permanent_faults_can_be_aimed_and_new_ones_stay_out_of_all(injector, classes, base) -> None:
    assert [name for name in catalogue.permanent(injector) if classes[name].inject_on is base.inject_on] == []
    left_out = set(classes) - set(catalogue.groups(injector, classes)["all"])
    assert left_out - {*catalogue.COPIES, "bad-record"} == {"stall-log", "stall-state", "cut-link"}
    assert left_out >= set(classes) & set(catalogue.COPIES)


def test_partition_shapes() -> None:
    nodes = "abcde"

    def reachable(cut: list[network.Pair]) -> str:
        return " ".join("".join(target for target in nodes if (source, target) not in cut) for source in nodes)

    assert reachable(network.isolate(nodes)) == "a bcde bcde bcde bcde"
    assert reachable(network.both_ways(*network.halves(nodes))) == "ab ab cde cde cde"
    assert reachable(network.ring(nodes)) == "abe abc bcd cde ade"
    assert reachable(network.bridge(nodes)) == "abcde abc abc ade ade"
    one_way = {reachable(network.one_way(nodes, random.Random(seed))) for seed in range(10)}
    assert one_way == {"a abcde abcde abcde abcde", "abcde bcde bcde bcde bcde"}
    links = {"".join(sorted(map("".join, network.one_link(nodes, random.Random(seed))))) for seed in range(20)}
    assert links == {"ab", "ba", "abba"}
    assert network.ring("abc") == [("a", "b"), ("b", "a")]
