"""A write locks what it did in the previous release. Locks decide results in apply, so replicas could diverge."""

import subprocess
import sys

import pytest

from kvstore.operations import encode
from tests.operations.generated import generate
from tests.upgrade import footprints
from tests.upgrade.programs import PREVIOUS, environment_of


@pytest.mark.slow
def test_every_write_that_the_previous_release_accepts_has_the_same_footprint():
    frames = [encode([one]) for one, is_write, _ in generate(seed=1, count=60) if is_write]
    lines, command = "\n".join(frame.hex() for frame in frames), [sys.executable, footprints.__file__]
    released = subprocess.check_output(command, input=lines, env=environment_of(PREVIOUS), text=True).splitlines()
    accepted = {frame: said for frame, said in zip(frames, released, strict=True) if said != "refused"}
    assert len(accepted) > 500
    assert {frame: footprints.describe(frame) for frame in accepted} == accepted
