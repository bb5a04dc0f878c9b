"""Replaces a node whose data directory is lost, and keeps ready what that takes.

1. The cluster confirms that it does not need the former member (node/set_aside).
2. The intent is stored with a new node id, and the files are set aside.
3. The node starts with empty stores and takes the former member's place (node/identity).
4. Once the cluster has restored every replica, the damage counts as repaired, and the old files may be deleted
   (`ReplacementUpkeep`).

A node with a diverged replica takes the same steps, since its other shards, ids and tombstones come from the same
abandoned history. It keeps running until the cluster can do without it, and never deletes the old files.

Invariant: no file moves before step 1 succeeds, and none is deleted before step 4.
"""

import asyncio
import logging

import msgspec

from kvstore.base.damage import NO_SHARD, Repair
from kvstore.base.errors import DamagedRecord, KVError
from kvstore.base.ids import META_SHARD
from kvstore.node.components import MemberStore
from kvstore.node.own_membership import OwnMembership
from kvstore.server.admin.node_admin import NodeAdmin
from kvstore.server.admin.peers import calls
from kvstore.server.meta.member_status import Gossip
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.transport.quiet_log import QuietLog
from kvstore.storage.directory import MEMBER
from kvstore.storage.errors import FilesDiverged
from kvstore.storage.lost_copies import COPIES_MAX, DIVERGED

logger = logging.getLogger(__name__)

PEERS_MAX = 16  # one that answers is enough
ROUND_SECONDS = 0.5
CHECK_SECONDS = 5.0  # between checks of the stored membership and of the old files


class ReplacementUpkeep:
    """Keeps the stored membership intact and its peers current, and deletes old files that are no longer needed.

    `run` ends with FilesDiverged when the node should stop to replace itself.
    """

    def __init__(
        self, own: OwnMembership, store: MemberStore, admin: NodeAdmin, gossip: Gossip, core: MultiRaftCore
    ) -> None:
        self._own = own
        self._store = store
        self._admin = admin
        self._gossip = gossip
        self._core = core
        self._health = core.environment.disk_health
        self._quiet = QuietLog(logger)

    async def run(self) -> None:
        check_at = self._gossip.now() + CHECK_SECONDS
        while True:
            await asyncio.sleep(ROUND_SECONDS)
            for finding in self._health.replacements():
                if await self._is_restored():
                    self._health.advance(finding, Repair.REPLACED)
            due = self._gossip.now() >= check_at
            try:
                await self._record_peers(verify=due)
                if self._core.diverged():
                    await self._leave_if_spared()
                if due:
                    check_at = self._gossip.now() + CHECK_SECONDS
                    await self._delete_copies()
            except OSError as error:
                self._warn("files", f"cannot update the MEMBER file or delete a lost directory: {error}")

    async def _record_peers(self, *, verify: bool) -> None:
        """Prefers live members, and then those already stored, so that the file rarely changes."""
        own, stored = self._own.current, set(self._own.current.peers)
        members = [view.member for view in self._gossip.members() if view.member.node != own.node]
        live = {member.address for member in members if not member.is_gone}
        records = self._admin.local_records()
        registered = records.members if records is not None else []
        others = {one.record.address for one in registered if one.record.node != own.node} if registered else stored
        ranked = sorted(live | others, key=lambda address: (address not in live, address not in stored, address))
        if (peers := tuple(sorted(ranked[:PEERS_MAX]))) != own.peers:
            await self._own.save(msgspec.structs.replace(own, peers=peers))
        elif verify:
            await self._verify_stored()

    async def _verify_stored(self) -> None:
        try:
            if self._store.load() != self._own.current:
                await self._own.save(self._own.current)
        except DamagedRecord as error:
            self._warn("damage", f"{error}; writing it again")
            await self._own.save(self._own.current)
            self._health.add(MEMBER, NO_SHARD, str(error), Repair.REWRITTEN)

    async def _leave_if_spared(self) -> None:
        obstacle = await self._obstacle()
        if not (groups := self._core.diverged()):  # the majority was on its side
            return
        evidence = f"the files have diverged from the leader of shard {groups[0]}"
        if obstacle:
            self._warn("diverged", f"{evidence}; this node does not replace itself yet, because {obstacle}")
            return
        await self._own.save(msgspec.structs.replace(self._own.current, diverged=evidence))
        raise FilesDiverged(evidence)

    async def _obstacle(self) -> str:
        if len(self._store.copies(DIVERGED)) >= COPIES_MAX:
            return f"it already keeps {COPIES_MAX} such directories (lost-*-{DIVERGED}-*)"
        try:
            call = calls.spare_member(cluster=self._own.current.cluster, node=self._own.current.node)
            return (await self._admin.at_leader(META_SHARD, call)).obstacle
        except KVError as error:
            return f"the cluster cannot confirm that it can do without it: {error.message}"

    async def _is_restored(self) -> bool:
        call = calls.replicas_restored(cluster=self._own.current.cluster)
        try:
            return (await self._admin.at_leader(META_SHARD, call)).restored
        except KVError:
            return False

    async def _delete_copies(self) -> None:
        copies = self._store.expendable(self._own.current.cluster)
        if not copies:
            return
        if await self._is_restored():
            for copy in copies:
                await self._store.delete(copy)
                logger.info("deleted the lost directory %s: every shard has all its replicas again", copy)
        elif self._store.is_crowded():
            self._warn(
                "space",
                f"the disk is filling up, but {copies[-1]} is kept until every shard has all its replicas again; if "
                "they do not fit, free some space or move that directory to another disk",
            )

    def _warn(self, topic: str, text: str) -> None:
        self._quiet.warn(topic, text, now=self._gossip.now())
