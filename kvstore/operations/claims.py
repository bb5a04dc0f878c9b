"""Recognizes the transaction that extends a queue's claim (queues/partition.py), so that it can count as a renewal.

It is identified by its shape, so clients of every release get the same treatment.

Invariant: any caller can imitate it, but only to move one due key of a claim that exists. It stores no data of the
           caller's choice beyond a time, a count and a receipt, and reads nothing but that claim.
"""

import re

from kvstore.operations.keys import Compare, Delete, Get, Put, Txn

_CLAIM = re.compile(rb"(.*/\{queue-[0-9a-f]{2}\}/)claim/([0-9a-f]{32})/([0-9a-f]{1,32})", re.DOTALL)
_DUE = re.compile(rb"due/[0-9a-f]{14}/([0-9a-f]{32})")
_STATE = re.compile(rb'\{"attempts":[0-9]{1,10},"timed":true,"receipt":"([0-9a-f]+)"\}')


def extends_claim(operation: object) -> bool:
    if type(operation) is not Txn or len(operation.otherwise) != 1:
        return False
    match (*operation.conditions, None, *operation.then, *operation.otherwise):
        case (
            Compare(target="value", operator="==") as held,
            None,
            Delete() as old,
            Put() as due,
            Put() as claim,
            Get() as read,
        ) if (type(held), type(due), type(claim), type(read)) == (Compare, Put, Put, Get):
            if not (held.key == claim.key == read.key and held.operand == old.key and claim.value == due.key):
                return False
            return _are_of_one_delivery(claim.key, old.key, due.key, due.value)
    return False


def _are_of_one_delivery(claim_key: bytes, old_due_key: bytes, due_key: bytes, state: bytes) -> bool:
    if (claim := _CLAIM.fullmatch(claim_key)) is None or (stored := _STATE.fullmatch(state)) is None:
        return False
    partition, message, receipt = claim.groups()
    return stored[1] == receipt and all(
        key.startswith(partition) and (due := _DUE.fullmatch(key, len(partition))) is not None and due[1] == message
        for key in (old_due_key, due_key)
    )
