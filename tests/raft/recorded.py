"""Reads the test data of etcd-io/raft for quorums and membership changes.

The files are not part of this repository. To run their tests, set KVSTORE_RAFT_CASES to a folder that has etcd's
`quorum/testdata` as `quorum/`, and its `confchange/testdata` as `confchange/`.

A case is a command with its arguments, the command's input, `----`, the expected output and an empty line. `#` starts
a comment.

- In `quorum/`, `committed cfg=(1,2,3) cfgj=(2,3,4) idx=(100,_,7,9)` gives each voter's match index, in the order of
  their ids; `_` is a voter that has not answered. The output's last line is the commit index. `vote` has
  `votes=(y,n,_)` instead. `cfgj=zero` is a joint configuration whose second half is empty.
- In `confchange/`, `simple`, `enter-joint` and `leave-joint` take changes: `v1` adds a voter, `l2` a learner, `r3`
  removes and `u1` updates. The output is the configuration with each member's progress, or an error. Each command
  counts as one log entry.
"""

import os
from dataclasses import dataclass
from pathlib import Path

import pytest

FOLDER = os.environ.get("KVSTORE_RAFT_CASES")


@dataclass(slots=True)
class Case:
    line: int
    command: str
    arguments: list[str]
    input: list[str]  # lines between the command and the separator
    output: list[str]

    def options(self) -> dict[str, str]:
        return dict(argument.split("=", 1) for argument in self.arguments)


def each_file(kind: str) -> pytest.MarkDecorator:
    """Runs a test once for each file in the subfolder `kind`, which it passes as `path`."""
    if not FOLDER:
        skip = pytest.mark.skip(reason="KVSTORE_RAFT_CASES names no folder of recorded cases")
        return pytest.mark.parametrize("path", [pytest.param(None, marks=skip)])
    paths = sorted((Path(FOLDER) / kind).glob("*.txt"))
    assert paths, f"KVSTORE_RAFT_CASES has no files in {kind}/"
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.stem)


def read_cases(path: Path) -> list[Case]:
    cases = []
    block: list[tuple[int, str]] = []
    for number, line in enumerate([*path.read_text().splitlines(), ""], 1):
        if line.startswith("#"):
            continue
        if line:
            block.append((number, line))
        elif block:
            cases.append(_case(block))
            block = []
    return cases


def _case(block: list[tuple[int, str]]) -> Case:
    number, first = block[0]
    lines = [line for _, line in block]
    separator = lines.index("----")
    command, *arguments = first.replace(", ", ",").split()
    return Case(number, command, arguments, lines[1:separator], lines[separator + 1 :])


def parse_ids(text: str) -> tuple[int, ...]:
    """(1,2,3) -> 1, 2, 3"""
    return tuple(int(word) for word in parse_words(text))


def parse_words(text: str) -> list[str]:
    return [word for word in text.strip("()").split(",") if word]
