"""The table of traits classifies generated operations as the separate functions of release 0.3.0 did.

Footprints decide results in apply, so a difference would make the replicas of a mixed cluster diverge.
"""

import os
import subprocess
import sys

import msgspec
import pytest

from kvstore.base.versions import ClusterVersion, Feature
from kvstore.meta.policy import Grant
from kvstore.operations import Batch, Cas, SetTtl, encode, traits
from kvstore.service.principal import Principal
from tests.operations.generated import generate
from tests.upgrade.programs import RELEASE_0_3, program_of

pytestmark = pytest.mark.slow

GRANTS = [
    [],
    *[[(access, prefix)] for access in ("read", "write", "admin") for prefix in (b"", b"a/", b"\xff")],
    [("read", b""), ("write", b"a/")],
    [("read", b"a"), ("write", b"b/")],
]
RELEASED = """
import sys, msgspec
from kvstore.base import operations as ops
from kvstore.base.errors import KVError
from kvstore.base.footprint import footprint
from kvstore.base.limits import Limits
from kvstore.meta.policy import Grant
from kvstore.replica.feature_gate import _longest_key, _needs_activation
from kvstore.replica.write_kinds import adds_no_data, is_essential
from kvstore.service.gate import PUBLIC_OPERATIONS
from kvstore.service.principal import Principal
from kvstore.service.tenants import _cost, _stores_data

grants, frames = msgspec.msgpack.decode(sys.stdin.buffer.read())
principals = [Principal("p", "", [Grant(keyspace="k", access=a, prefix=p) for a, p in one]) for one in grants]

def classify(frame, write):
    try:
        (one,) = (ops.decode_mutations if write else ops.decode_reads)(frame, Limits())
    except KVError:
        return None
    public = type(one) in PUBLIC_OPERATIONS
    return {
        "route": ops.first_key(one),
        "footprint": footprint(one),
        "longest": _longest_key(one),
        "activation": write and _needs_activation(one),
        "finishing": is_essential([one]),
        "count": _cost([one]),
        "allowed": public and [each.allows("k", [one], write=write) for each in principals],
        "over quota": public and write and _stores_data(one),
        "full disk": write and not adds_no_data(one) and not is_essential([one]),
    }

sys.stdout.buffer.write(msgspec.msgpack.encode([classify(*one) for one in frames]))
"""


def classify(one, write, principals):
    public = type(one) in traits.PUBLIC
    return {
        "route": traits.first_key(one),
        "footprint": list(map(list, traits.footprint(one))),
        "longest": traits.longest_key(one),
        "activation": write and traits.missing_feature([one], ClusterVersion("0.2.0")) is Feature.HISTORY,
        "finishing": traits.priority([one]) is traits.Priority.FINISHING,
        "count": traits.count([one]),
        "allowed": public and [each.allows("k", [one]) for each in principals],
        "over quota": public and traits.adds_data(one),
        "full disk": traits.adds_data(one),
    }


def test_every_kind_is_classified_as_before():
    generated = list(generate(seed=1, count=int(os.environ.get("KVSTORE_GENERATED", 60))))
    generated = [row for row in generated if traits.missing_feature(row[:1], ClusterVersion("0.3.0")) is None]
    frames = [(encode([one]), write) for one, write, _ in generated]
    ran = subprocess.run(
        [sys.executable, "-c", RELEASED],
        input=encode([GRANTS, frames]),
        env=os.environ | program_of(RELEASE_0_3),
        capture_output=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr.decode()
    principals = [Principal("p", "", [Grant(keyspace="k", access=a, prefix=p) for a, p in one]) for one in GRANTS]
    corrected = set()
    for (one, write, valid), released in zip(generated, msgspec.msgpack.decode(ran.stdout), strict=True):
        assert valid == (released is not None), one
        if valid:
            if released["full disk"] and not released["over quota"] and type(one) in traits.PUBLIC:
                corrected.add(type(one))
                released["full disk"] = False
            assert classify(one, write, principals) == released, one
    assert corrected == {Cas, Batch, SetTtl}, "a full disk refused these although they add no data"
