"""Outgoing Raft messages, batched by destination node."""

from kvstore.server.replica.replica import Replica
from kvstore.server.transport.protocol import GroupMessage
from raft import Message

Outbox = dict[str, list[GroupMessage]]
"""Messages by node id."""


def add_to(outbox: Outbox, replica: Replica, message: Message) -> None:
    """Queue a message, or drop it if the recipient's node is unknown. Raft retransmits."""
    node = replica.node_of.get(message.to_id)
    if node is None:
        return
    envelope = GroupMessage(replica.group, message)
    waiting = outbox.get(node)
    if waiting is None:
        outbox[node] = [envelope]
    else:
        waiting.append(envelope)
