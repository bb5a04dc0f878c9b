"""Random operations of every kind, built from their type annotations. Few distinct keys make them overlap."""

import random
from typing import get_args

from msgspec import inspect

from kvstore.base.errors import KVError
from kvstore.base.limits import Limits
from kvstore.operations import Mutation, ReadOperation, decode_mutations, decode_reads, encode
from kvstore.operations.leases import ScopedOwner

KEYS = (b"", b"a", b"a/", b"a/1", b"a/1\0", b"a/2", b"a0", b"b/1", b"\xff", b"a/" + b"x" * 478, b"a/" + b"x" * 479)
NUMBERS = (0, 0, 1, 1, 1, 2, 1_000)


def _value(kind, rng, depth):
    match kind:
        case inspect.StructType() | inspect.NamedTupleType():
            return kind.cls(*[_value(field.type, rng, depth + 1) for field in kind.fields])
        case inspect.UnionType(types=(inspect.StrType(), inspect.StructType(cls=cls))) if cls is ScopedOwner:
            return ""  # the service sets a ScopedOwner
        case inspect.UnionType():
            return _value(rng.choice(kind.types), rng, depth)
        case inspect.ListType():
            return [_value(kind.item_type, rng, depth) for _ in range(rng.choice((0, 1, 1, 2)) if depth < 4 else 0)]
        case inspect.TupleType():
            return tuple(_value(one, rng, depth) for one in kind.item_types)
        case inspect.BytesType():
            return bytes(kind.min_length) if kind.min_length else rng.choice((*KEYS, bytes(16)))
        case inspect.IntType():
            return max(kind.ge or 0, rng.choice(NUMBERS))
        case inspect.LiteralType():
            return rng.choice(kind.values)
        case inspect.BoolType():
            return rng.random() < 0.5
        case inspect.StrType():
            return ""
        case inspect.NoneType():
            return None
    raise NotImplementedError(kind)


def generate(seed, count):
    """Yields (operation, whether it is sent as a write, whether it is valid), with `count` valid ones of each kind."""
    rng = random.Random(seed)
    for write, kinds, decode in ((True, Mutation, decode_mutations), (False, ReadOperation, decode_reads)):
        for kind in map(inspect.type_info, get_args(kinds)):
            valid = invalid = 0
            while valid < count:
                operation = _value(kind, rng, 0)
                try:
                    decode(encode([operation]), Limits())
                except KVError:
                    if (invalid := invalid + 1) <= count:
                        yield operation, write, False
                else:
                    valid += 1
                    yield operation, write, True
