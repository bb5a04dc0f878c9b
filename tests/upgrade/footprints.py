"""Prints the route and the locks of each encoded write on its input. Must run on the previous release."""

import sys

from kvstore.base.errors import KVError
from kvstore.base.limits import Limits
from kvstore.operations import decode_mutations, traits


def describe(frame):
    try:
        (one,) = decode_mutations(frame, Limits())
    except KVError:
        return "refused"
    return repr((traits.first_key(one), list(map(tuple, traits.footprint(one)))))


if __name__ == "__main__":
    for line in sys.stdin:
        print(describe(bytes.fromhex(line)))
