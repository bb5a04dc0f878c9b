"""Journals that today's asyncio does not explain, because an earlier release wrote them on an earlier Python.

Each line of former_journals.jsonl has the writer, and the shapes, seed, status and journal of a random program.
tests/upgrade/test_stored_runs.py makes many more on Python 3.11.
"""

import asyncio
import functools
import json
from pathlib import Path

import msgspec
import pytest

from kvstore.runs.records import Entry
from kvstore.workflows import NonDeterminism
from tests.workflows import random_programs
from tests.workflows.random_programs import bad, drive, outside_task, random_code, work

CASES = [json.loads(line) for line in Path(__file__).with_name("former_journals.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case[0]}: {case[2]}")
@outside_task
def test_the_journal_replays(case):
    _, shapes, seed, status, stored = case
    journal = msgspec.msgpack.decode(bytes.fromhex(stored), type=dict[str, Entry])
    code = functools.partial(random_code, getattr(random_programs, shapes), seed)
    assert drive(code, journal=journal) == (status, journal)


@outside_task
def test_changed_code_is_reported_although_every_python_is_tried():
    journal = drive(lambda: asyncio.wait_for(work(), 600)).journal
    with pytest.raises(NonDeterminism, match="has step 'work' at position 2, but the code calls step 'bad'"):
        drive(lambda: asyncio.wait_for(bad(), 600), journal=journal)
