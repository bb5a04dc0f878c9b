"""Small blocking clients of the etcd API, over gRPC and over the JSON gateway.

revision = client.call("Put", key=b"a", value=b"1").header.revision
with client.stream("Watch") as watch:
    watch.send(create_request={"key": b"a", "start_revision": revision})
    assert watch.receive().created
"""

import contextlib
import http.client
import json
import queue

import grpc
from google.protobuf import json_format

from kvstore.server.api.etcd import messages as pb

TIMEOUT_SECONDS = 60

SERVICES = {
    "etcdserverpb.KV": "Range RangeStream Put DeleteRange Txn Compact",
    "etcdserverpb.Watch": "Watch",
    "etcdserverpb.Lease": "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases",
    "etcdserverpb.Cluster": "MemberList",
    "etcdserverpb.Maintenance": "Status Alarm Hash HashKV Defragment MoveLeader Snapshot",
    "etcdserverpb.Auth": "Authenticate",
    "v3lockpb.Lock": "Lock Unlock",
    "v3electionpb.Election": "Campaign Proclaim Leader Observe Resign",
}
PATHS = {name: f"/{service}/{name}" for service, names in SERVICES.items() for name in names.split()}
ROUTES = {
    "Range": "kv/range",
    "Put": "kv/put",
    "DeleteRange": "kv/deleterange",
    "Txn": "kv/txn",
    "Compact": "kv/compaction",
    "Watch": "watch",
    "Snapshot": "maintenance/snapshot",
    **{name: "lease/" + name.removeprefix("Lease").lower() for name in SERVICES["etcdserverpb.Lease"].split()},
}


def message_types(method):
    stem = {"Compact": "Compaction", "Observe": "Leader"}.get(method, method)
    return getattr(pb, f"{stem.removesuffix('Stream')}Request"), getattr(pb, f"{stem}Response")


def to_json(message):
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


class Refused(Exception):
    """An error response. `code` compares equal to a member of `rpc.Status`."""

    def __init__(self, code, message):
        super().__init__(code, message)
        self.code, self.message = code, message


@contextlib.contextmanager
def _refusals():
    try:
        yield
    except grpc.RpcError as error:
        raise Refused(error.code().value[0], error.details()) from None


class GrpcClient(contextlib.AbstractContextManager):
    def __init__(self, address, *, metadata=(), credentials=None):
        options = [
            ("grpc.enable_http_proxy", 0),
            ("grpc.max_receive_message_length", -1),
            ("grpc.use_local_subchannel_pool", 1),  # one connection per client
        ]
        self.metadata = metadata
        if credentials is None:
            self.channel = grpc.insecure_channel(address, options)
        else:
            self.channel = grpc.secure_channel(address, credentials, options)

    def __exit__(self, *_):
        self.channel.close()

    def call(self, method, /, *, timeout=TIMEOUT_SECONDS, **fields):
        """Return the response message, or raise Refused. Nested messages may be given as dicts."""
        request, response = message_types(method)
        send = self.channel.unary_unary(PATHS[method], request.SerializeToString, response.FromString)
        with _refusals():
            return send(request(**fields), timeout=timeout, metadata=self.metadata)

    def stream(self, method):
        return GrpcStream(self, method)


class GrpcStream(contextlib.AbstractContextManager):
    """Also starts a unary RPC without waiting for it: `send`, `finish`, and later `receive`."""

    def __init__(self, client, method):
        self._request, response = message_types(method)
        self._outgoing = queue.SimpleQueue()
        start = client.channel.stream_stream(PATHS[method], self._request.SerializeToString, response.FromString)
        self._call = start(iter(self._outgoing.get, None), timeout=2 * TIMEOUT_SECONDS, metadata=client.metadata)

    def __exit__(self, *_):
        self._call.cancel()
        self.finish()

    def send(self, **fields):
        self._outgoing.put(self._request(**fields))

    def finish(self):
        """Close the sending side."""
        self._outgoing.put(None)

    def receive(self):
        """The next response, or None at the end. Raises Refused."""
        with _refusals():
            return next(self._call, None)


class GatewayClient(contextlib.AbstractContextManager):
    def __init__(self, address):
        self._connection = http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)

    def __exit__(self, *_):
        self._connection.close()

    def post(self, method, /, **fields):
        """Return the unread HTTP response. A stream has one JSON object per line."""
        body = json.dumps(to_json(message_types(method)[0](**fields))).encode()
        self._connection.request("POST", f"/v3/{ROUTES[method]}", body)
        return self._connection.getresponse()

    def call(self, method, /, **fields):
        """Return the response's JSON, or raise Refused."""
        with self.post(method, **fields) as response:
            body = json.load(response)
        if response.status != 200:
            raise Refused(body["code"], body["message"])
        return body
