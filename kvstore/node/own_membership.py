"""The Membership of a running node, which node/replacement and server/admin/members/requirements both change.

Invariant: one write of the MEMBER file runs at a time, and it stores every change that was made before it began.
"""

import asyncio

from kvstore.node.components import MemberStore
from kvstore.node.requirements import without_requirement
from kvstore.server.meta.replacement import Membership


class OwnMembership:
    """Implements `admin.members.requirements.Remembered`."""

    def __init__(self, current: Membership, store: MemberStore) -> None:
        assert current.replaces is None
        self.current = current
        self._store = store
        self._saving = asyncio.Lock()

    async def save(self, changed: Membership) -> None:
        """Raises OSError, after which `current` is ahead of the file."""
        self.current = changed
        async with self._saving:
            await self._store.update(self.current)

    @property
    def required(self) -> tuple[str, ...]:
        return self.current.required or ()

    async def remove_requirement(self, protection: str) -> None:
        await self.save(without_requirement(self.current, protection))
