"""Locks, leader election, service discovery, local copies and queues. See docs/recipes.md and docs/queues.md.

Read first: ticket (the queue behind Lock and Election), bridge (one implementation for Client and SyncClient),
queue (which adapts kvstore.queues to the clients).

Invariant: this package uses only the names that kvstore.client exports, and kvstore.queues.
Invariant: time, randomness and ids come from the event loop or the client, so that recipes can be simulated.
"""

from kvstore.recipes.consumer_loop import ConsumerLoop
from kvstore.recipes.election import Election, Leader
from kvstore.recipes.lock import Lock
from kvstore.recipes.partition import ClaimLost, Message
from kvstore.recipes.prefix_view import observe
from kvstore.recipes.queue import DeadLetter, Queue, QueueCounts
from kvstore.recipes.registry import Registration, Registry
from kvstore.recipes.ticket import JoinTimeout, LockLost, LockTimeout
from kvstore.recipes.view import View

__all__ = [
    "ClaimLost",
    "ConsumerLoop",
    "DeadLetter",
    "Election",
    "JoinTimeout",
    "Leader",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Message",
    "Queue",
    "QueueCounts",
    "Registration",
    "Registry",
    "View",
    "observe",
]
