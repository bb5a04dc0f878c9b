"""No test escapes CI: the shares and the parts cover every file, whatever the stored durations say."""

import random
import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.ci import durations, plan
from tests.ci.durations import Row, digest_of, file_of

ROOT = Path(__file__).parents[2]
DIVIDED = "tests/upgrade/test_old.py"
FILES = [DIVIDED, "tests/compose/test_up.py", *(f"tests/node/test_{number}.py" for number in range(60))]


@pytest.fixture
def root(tmp_path):
    """A repository just after a full run."""
    (tmp_path / durations.FILE).parent.mkdir(parents=True)
    for file in FILES:
        write(tmp_path, file, "")
    units = [*FILES[1:], *(f"{DIVIDED}::test[a {number}]" for number in range(30))]
    rng, digest = random.Random(1), digest_of(tmp_path / DIVIDED)
    durations.save(tmp_path, {unit: Row(digest, rng.choice([0, rng.uniform(1, 60)])) for unit in units})
    return tmp_path


def write(root, file, text):
    (root / file).parent.mkdir(parents=True, exist_ok=True)
    (root / file).write_text(text)


def units_run(chosen, stored):
    return {unit for unit in stored if file_of(unit) in chosen.slow} - chosen.left_out


@pytest.mark.parametrize("first", [0, 1_001])
def test_consecutive_commits_run_each_slow_test_once(root, first):
    stored = durations.load(root)
    landings = [plan.landing(root, turn) for turn in range(first, first + plan.SHARES)]
    assert Counter(unit for one in landings for unit in units_run(one, stored)) == Counter(set(stored))
    assert all(one.tiers for one in landings)


def test_the_shares_of_this_repository_cover_it():
    files, stored = plan.files_with_tests(ROOT), durations.load(ROOT)
    units = [unit for share in plan.shares_of(files, stored) for unit in share]
    assert len(units) == len(set(units))
    assert set(map(file_of, units)) == set(files)
    assert set(stored) <= set(units)


def test_shares_differ_by_less_than_one_unit(root):
    stored = durations.load(root)
    minutes = [plan.minutes_of(share, stored) for share in plan.shares_of(FILES, stored)]
    assert max(minutes) - min(minutes) <= max(plan.minutes_of({unit}, stored) for unit in stored)


def test_changed_and_new_files_run_whole_in_every_landing(root):
    before = [plan.landing(root, turn) for turn in range(plan.SHARES)]
    changed = {DIVIDED, FILES[5], "tests/new/test_new.py"}
    for file in changed:
        write(root, file, "# edited")
    (root / FILES[6]).unlink()
    for turn in range(plan.SHARES):
        chosen = plan.landing(root, turn)
        assert changed <= chosen.slow
        assert FILES[6] not in chosen.slow
        assert not chosen.left_out
        assert "3 files that have changed" in chosen.summary[1]
    assert not any(changed <= one.slow for one in before)


def test_the_parts_add_up_to_the_full_run():
    whole, parts = plan.full(ROOT, set(plan.PARTS)), [plan.full(ROOT, {number}) for number in plan.PARTS]
    assert sorted(file for part in parts for file in part.slow) == sorted(whole.slow) == plan.files_with_tests(ROOT)
    assert (whole.tiers, sum(part.tiers for part in parts)) == (True, 1)
    assert whole.summary[-1] == "left out: nothing"
    assert all(part.summary[-1].startswith("left out: parts") for part in parts)


def test_builds_run_beside_simulations_only():
    files = {"tests/compose/test_up.py", "tests/raft/test_long.py", "tests/node/test_a.py", "tests/node/test_b.py"}
    stored = {"tests/node/test_b.py": Row("", 9)}
    assert plan.batches_of(plan.Plan([], slow=files), stored) == [
        ["tests/compose/test_up.py", "tests/raft/test_long.py"],
        ["tests/node/test_b.py", "tests/node/test_a.py"],
    ]
    assert len(plan.batches_of(plan.Plan([], slow=files - {"tests/compose/test_up.py"}), stored)) == 1


@pytest.mark.parametrize(
    ("file", "tools"),
    [
        ("node/test_split.py", []),
        ("compose/test_compose.py", ["docker"]),
        ("compose/test_first_start.py", ["docker"]),
        ("deploy/test_kubelet.py", ["docker", "kubelet", "kubernetes"]),
        ("deploy/test_production.py", ["hosts", "seaweedfs"]),
        ("deploy/test_kubernetes.py", ["kubernetes"]),
        ("upgrade/test_stored_runs.py", ["former_python"]),
    ],
)
def test_a_file_gets_only_the_tools_that_it_names(file, tools):
    assert plan.tools_for(plan.Plan([], slow={f"tests/{file}"}), ROOT) == tools


@pytest.mark.parametrize(("module", "tool"), [("browsers", "chromium"), ("s3_server", "seaweedfs")])
def test_a_tool_follows_its_module_wherever_that_is(module, tool):
    (path,) = ROOT.glob(f"tests/**/{module}.py")
    assert re.search(plan.TOOLS[tool], f"from {'.'.join(path.relative_to(ROOT).with_suffix('').parts)} import")


def test_every_tool_is_used_and_can_be_installed():
    assert set(plan.TOOLS) <= set(plan.tools_for(plan.full(ROOT, set(plan.SLOW_PARTS)), ROOT))
    assert set(plan.TOOLS) <= set(re.findall(r"^  (\w+)\) ", (ROOT / ".ci/install").read_text(), re.MULTILINE))


def test_a_damaged_file_of_durations_is_read_or_refused_with_its_line(root):
    rng, text, refused = random.Random(2), (root / durations.FILE).read_text(), 0
    for _ in range(30):
        at = rng.randrange(len(text))
        (root / durations.FILE).write_text(text[:at] + rng.choice(["\n", " x", "\n=======\n", ""]) + text[at + 3 :])
        try:
            stored = durations.load(root)
        except ValueError as error:
            assert re.match(r"tests/ci/durations.txt:\d+: expected", str(error))
            refused += 1
        else:
            assert {file_of(unit) for share in plan.shares_of(FILES, stored) for unit in share} == set(FILES)
    assert 0 < refused < 30


def test_a_shallow_clone_is_refused(tmp_path):
    git = "git -c user.name=test -c user.email=test@example.org"
    script = f"git init -q full; for n in 1 2; do {git} -C full commit -q --allow-empty -m $n; done"
    subprocess.run(["sh", "-ec", f"{script}; git clone -q --depth 1 file://$PWD/full cut"], cwd=tmp_path, check=True)
    assert plan.commit_count(tmp_path / "full") == 2
    with pytest.raises(SystemExit, match="git fetch --unshallow"):
        plan.commit_count(tmp_path / "cut")
