"""What a keyspace's max_txn_ops and max_request_bytes allow in a request, counted as etcd counts them.

Invariant: only the node that receives a request checks these, so a change never makes replicas differ.
"""

from kvstore.base.limits import ETCD_REQUEST_BYTES_DEFAULT, ETCD_TXN_OPERATIONS_DEFAULT, KIB

TXN_STEPS_MIN = 2_048
_ENTRY_HEADER_BYTES = 14  # of a request in etcd's log, without the request's length
_GRPC_OVERHEAD_BYTES = 512 * KIB  # etcd's allowance


class RequestLimits:
    __slots__ = ("message_bytes", "txn_operations", "txn_steps", "write_bytes")

    def __init__(
        self, txn_operations: int = ETCD_TXN_OPERATIONS_DEFAULT, request_bytes: int = ETCD_REQUEST_BYTES_DEFAULT
    ) -> None:
        self.txn_operations = txn_operations  # in a list of comparisons, or in a branch
        self.txn_steps = max(TXN_STEPS_MIN, 3 * txn_operations)  # in all lists at all depths, which etcd does not limit
        room = request_bytes - _ENTRY_HEADER_BYTES
        self.write_bytes = max(min(room - length, 128**length - 1) for length in range(1, 5))  # less that varint
        self.message_bytes = request_bytes + _GRPC_OVERHEAD_BYTES  # of any request


DEFAULT_LIMITS = RequestLimits()
