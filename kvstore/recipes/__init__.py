"""Locks, leader election and service discovery. See docs/recipes.md.

Read first: ticket (the queue behind Lock and Election), bridge (one implementation for Client and SyncClient).

Invariant: this package uses only the names that kvstore.client exports.
Invariant: time comes from the event loop and uniqueness from lease ids, so that recipes can be simulated.
"""

from kvstore.recipes.election import Election, Leader
from kvstore.recipes.lock import Lock
from kvstore.recipes.registry import Registration, Registry
from kvstore.recipes.ticket import LockLost, LockTimeout
from kvstore.recipes.view import View

__all__ = ["Election", "Leader", "Lock", "LockLost", "LockTimeout", "Registration", "Registry", "View"]
