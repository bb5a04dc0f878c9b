import subprocess
import sys
from pathlib import Path

import pytest

from tests.ci import durations
from tests.ci.durations import Row, digest_of

pytestmark = pytest.mark.slow

DIVIDED = "tests/upgrade/test_old.py"
FILES = {
    DIVIDED: "def test_a(): pass\ndef test_ab(): pass",
    "tests/test_long.py": "import time\ndef test(): time.sleep(1)",
    "tests/test_failing.py": "def test_a(): pass\ndef test_b(): assert False",
    "tests/test_skipped.py": "import pytest\npytest.skip(allow_module_level=True)",
    "tests/test_empty.py": "",
    "tests/test_other.py": "",
}


@pytest.fixture
def root(tmp_path):
    for file, text in (FILES | {"pytest.ini": "", durations.FILE: ""}).items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
    durations.save(tmp_path, dict.fromkeys([*list(FILES)[1:], f"{DIVIDED}::test_gone"], Row("earlier", 500)))
    return tmp_path


def run(root, *arguments):
    options = ["-p", "tests.ci.recorder", "-p", "xdist", "--disable-plugin-autoload", "--dist", "loadgroup", "-v"]
    code = f"import sys, pytest; sys.path.append({str(Path(__file__).parents[2])!r}); print(int(pytest.main()))"
    command = [sys.executable, "-P", "-c", code, *options, *arguments]
    return subprocess.run(command, cwd=root, capture_output=True, text=True).stdout


def test_only_files_that_ran_whole_without_a_failure_count_as_passed(root):
    before, files = durations.load(root), list(FILES)[:-1]
    assert "1 failed" in run(root, "--store-durations", "-x", *files)
    assert durations.load(root) == before

    assert "1 failed, 4 passed" in run(root, "--store-durations", "-n", "1", *files)
    stored = durations.load(root)
    assert {unit: row.digest for unit, row in stored.items()} == {
        f"{DIVIDED}::test_a": digest_of(root / DIVIDED),
        f"{DIVIDED}::test_ab": digest_of(root / DIVIDED),
        **{file: digest_of(root / file) for file in files[1:]},
        "tests/test_failing.py": "failed",
        "tests/test_skipped.py": "earlier",
        "tests/test_other.py": "earlier",
    }
    assert 1 <= stored["tests/test_long.py"].seconds < 500
    assert [stored[f"tests/test_{name}.py"].seconds for name in ("skipped", "empty", "other")] == [500, 0, 500]


@pytest.mark.parametrize(
    ("file", "exit_code"), [("test_empty.py", "0"), ("test_skipped.py", "0"), ("test_failing.py", "1")]
)
def test_a_batch_without_tests_is_no_failure(root, file, exit_code):
    assert run(root, "--allow-empty", "-n", "1", f"tests/{file}").splitlines()[-1] == exit_code


def test_a_test_is_left_out_by_its_whole_id(root):
    output = run(root, DIVIDED, f"--leave-out={DIVIDED}::test_a")
    assert "test_ab PASSED" in output
    assert "1 passed" in output
