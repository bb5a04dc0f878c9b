"""Requests at the limits of an etcd keyspace."""

import random

from kvstore.base.limits import ETCD_REQUEST_BYTES_MAX, ETCD_TXN_OPERATIONS_MAX
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.request_limits import RequestLimits
from tests.server.api.etcd.clients import Refused

HIGHEST = ("--max-txn-ops", str(ETCD_TXN_OPERATIONS_MAX), "--max-request-bytes", str(ETCD_REQUEST_BYTES_MAX))
DEFAULTS = ("--max-txn-ops", "128", "--max-request-bytes", "1.5MiB")
WRITE_BYTES_MAX = RequestLimits(request_bytes=ETCD_REQUEST_BYTES_MAX).write_bytes


def put_of(size, key=b"large"):
    """The fields of a PutRequest of this size, whose value does not compress."""
    value = random.Random(size).randbytes(size)
    while (excess := pb.PutRequest(key=key, value=value).ByteSize() - size) > 0:
        value = value[:-excess]
    return {"key": key, "value": value}


def puts(count, value=b"v", prefix=b"k/"):
    return [{"request_put": {"key": prefix + b"%04d" % n, "value": value}} for n in range(count)]


def fullest_txn(fill=b"v"):
    """Every list is as long as it may be, and the request is within 1% of the highest size."""
    count = ETCD_TXN_OPERATIONS_MAX
    return {
        "compare": [{"key": b"absent/%04d" % n} for n in range(count)],
        "success": puts(count, fill * (ETCD_REQUEST_BYTES_MAX // count - 64)),
        "failure": puts(count, b""),
    }


def refusal(client, method, **fields):
    """The code and message, or None if the request succeeds."""
    try:
        client.call(method, **fields)
    except Refused as error:
        return error.code, error.message
    return None


def limits_of(ctl, name):
    (row,) = [one for one in ctl.json("keyspaces") if one["name"] == name]
    return row.get("max_txn_ops"), row.get("max_request_bytes")
