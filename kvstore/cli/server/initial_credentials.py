"""--initial-credentials: the credentials that a new cluster starts with.

Invariant: only a node that has just founded its cluster adds them, so a later start or join never brings back one that
           was revoked. Every founder does, so they are missing only if all founders stop before the first election.
"""

import asyncio
import logging
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from kvstore.base.decoding import decode_text
from kvstore.base.errors import KVError, Overloaded, Timeout, Unavailable
from kvstore.base.limits import MIB
from kvstore.base.policy_document import PolicyDocument
from kvstore.cli.text_input import read_bounded

if TYPE_CHECKING:
    from kvstore.node import Node

log = logging.getLogger("kvstore.serve")

RETRY_SECONDS = 0.2


def read_credentials(path: Path) -> PolicyDocument:
    """The credentials in a document from GET /v1/policy. Raises ValueError."""
    try:
        document = msgspec.json.decode(decode_text(read_bounded(path, MIB)), type=PolicyDocument)
    except OSError as error:
        raise ValueError(f"can't read {path}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path}: {error}") from None
    return PolicyDocument(credentials=document.credentials)  # limits belong to keyspaces, which do not exist yet


async def add_credentials(node: Node, document: PolicyDocument | None) -> None:
    if document is None or not node.has_founded:
        return
    while True:
        try:
            await node.admin.credentials.import_policy(document, dry_run=False)
        except Overloaded, Timeout, Unavailable:
            await asyncio.sleep(RETRY_SECONDS)
            continue
        except KVError as error:
            log.error("--initial-credentials were not added: %s", error.message)
        return
