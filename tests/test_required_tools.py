import subprocess
import sys
from pathlib import Path

import pytest

TESTS = {
    "marked": "@pytest.mark.skipif(True, reason='etcd is not installed')\ndef test(): pass",
    "module": "pytest.importorskip('a_missing_library')",
    "excused": "def test(): pytest.skip('no Docker engine answers')",
    "expected": "@pytest.mark.xfail(strict=True)\ndef test(): assert False",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "summary"), [((), "3 skipped, 1 xfailed"), (("--require-tools",), "1 skipped, 1 xfailed, 2 errors")]
)
def test_a_missing_tool_fails_only_on_request(tmp_path, flags, summary):
    for name, text in TESTS.items():
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n{text}\n")
    options = ("-p", "tests.required_tools", "--disable-plugin-autoload", "--continue-on-collection-errors", *flags)
    command = [sys.executable, "-m", "pytest", *options, tmp_path]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True)
    assert f" {summary} in " in done.stdout.splitlines()[-1]
