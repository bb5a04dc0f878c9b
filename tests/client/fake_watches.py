"""Serves whole-keyspace watches on a fake cluster, from one list of changes."""

from dataclasses import dataclass

import msgspec

from kvstore.base.errors import KVError
from kvstore.base.position import Position
from kvstore.base.resume_token import decode_token, encode_token
from kvstore.operations import Change, Delta, Found
from kvstore.wire.stream import Cancel, Changes, Credit, Refused, Watch, Watching, encode
from tests.client.fake_cluster import Cluster, Node, Peer


def revision_of(token: str) -> int:
    return decode_token(token)[1].at(b"k")


@dataclass
class Served:
    node: Node
    revision: int
    credit: int


class FakeWatches:
    def __init__(self, cluster: Cluster) -> None:
        cluster.on_watch = self._on_frame
        self.log: list[list[Change]] = []  # by revision - 1
        self.served: dict[tuple[Peer, int], Served] = {}
        self.refusals: dict[str, KVError] = {}  # by node
        self.asked: list[str] = []  # the node of each Watch frame
        self.sent_bytes = 0

    def write(self, value: bytes | None) -> None:
        """None is a revision without a change, reported as progress."""
        revision = len(self.log) + 1
        self.log.append([] if value is None else [Change(b"k", revision, Found(value, revision, 1, 1), None)])
        for peer, request in self.served:
            self._send(peer, request)

    def end(self, error: KVError) -> None:
        for peer, request in self.served:
            self._refuse(peer, request, error)
        self.served.clear()

    def _refuse(self, peer: Peer, request: int, error: KVError) -> None:
        peer.push(Refused(request, 0, error.code, error.message, True, error.retry_after_ms, reason=error.reason))

    def _on_frame(self, node: Node, peer: Peer, frame: Watch | Credit | Cancel) -> None:
        if isinstance(frame, Watch):
            self.asked.append(node.name)
            if node.name in self.refusals:
                self._refuse(peer, frame.id, self.refusals[node.name])
                return
            revision = len(self.log) if frame.resume is None else revision_of(frame.resume)
            self.served[peer, frame.id] = Served(node, revision, frame.credit)
            peer.push(Watching(frame.id, encode_token(b"", Position([(b"", revision)], b""))))
            self._send(peer, frame.id)
        elif isinstance(frame, Cancel):
            self.served.pop((peer, frame.id), None)
        elif (peer, frame.id) in self.served:
            self.served[peer, frame.id].credit += frame.amount
            self._send(peer, frame.id)

    def _send(self, peer: Peer, request: int) -> None:
        watch = self.served[peer, request]
        while watch.credit > 0 and watch.revision < len(self.log) and peer in watch.node.connections:
            changes = self.log[watch.revision]
            deltas = encode([Delta(b"", b"", watch.revision, watch.revision + 1, changes)])
            peer.push(Changes(request, msgspec.Raw(deltas), progress=not changes))
            watch.revision += 1
            watch.credit -= len(deltas)
            self.sent_bytes += len(deltas)
