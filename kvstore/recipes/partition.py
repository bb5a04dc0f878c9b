"""The module under which journals store these classes, and in which a replay looks them up."""

from kvstore.queues.messages import ClaimLost, Handling, Message

__all__ = ["ClaimLost", "Handling", "Message"]
