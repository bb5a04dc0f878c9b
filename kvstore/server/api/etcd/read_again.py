"""What the gRPC server and the JSON gateway need to repeat a read that found no memory (resources/waiting_reads.py)."""

from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.rpc import Message, RpcError
from kvstore.server.resources.waiting_reads import NoRoom

WAIT_SECONDS_MAX = 60  # for a call without a deadline
_READS = frozenset({pb.RangeRequest, pb.LeaseTimeToLiveRequest, pb.LeaseLeasesRequest, pb.LeaderRequest})


class ResponseDropped(RpcError, NoRoom):
    """A response found no memory while it was being built. A request that also writes fails with this."""

    def __init__(self, size: int) -> None:
        super().__init__(*errors.TOO_MANY_REQUESTS, errors.TOO_MANY_REQUESTS)
        self.size = size


def only_reads(request: Message) -> bool:
    """Whether a unary request has no effect, whichever branches it takes."""
    if type(request) is not pb.TxnRequest:
        return type(request) in _READS
    txns = [request]
    while txns:
        txn = txns.pop()
        for branch in txn.success, txn.failure:
            for step in branch:
                if (kind := step.WhichOneof("request")) == "request_txn":
                    txns.append(step.request_txn)
                elif kind != "request_range":
                    return False
    return True
