"""Random protobuf messages of every kind in the etcd API."""

from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.transport import gateway_json
from kvstore.server.resources.long_work import finish

KINDS = [getattr(pb, name) for name in pb.Empty.DESCRIPTOR.file.message_types_by_name]


def decode(kind, data):
    return finish(gateway_json.decode(kind, data))


def random_message(rng, kind):
    def value(field):
        if field.message_type:
            return random_message(rng, getattr(pb, field.message_type.name))
        if field.enum_type:
            return rng.randrange(len(field.enum_type.values))
        return {
            field.TYPE_BYTES: rng.randbytes(rng.randrange(5)),
            field.TYPE_STRING: "".join(rng.choices('{}"\\\né', k=4)),
            field.TYPE_BOOL: rng.random() < 0.5,
            field.TYPE_INT64: rng.choice([0, 1, -(2**63), 2**63 - 1]),
            field.TYPE_UINT64: rng.choice([0, 2**64 - 1]),
            field.TYPE_UINT32: rng.choice([0, 2**32 - 1]),
        }[field.type]

    fields = [field for field in kind.DESCRIPTOR.fields if rng.random() < 0.4]
    return kind(**{one.name: [value(one), value(one)] if one.default_value == [] else value(one) for one in fields})
