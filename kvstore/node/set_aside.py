"""Sets a lost or diverged data directory aside as the node starts: steps 1 and 2 of node/replacement.

Invariant: the stores are closed, and no file moves before the cluster has approved and the intent is durable.
"""

import logging
import random
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

import msgspec

from kvstore.base.clock import Clock
from kvstore.base.errors import DamagedRecord, StartRefused
from kvstore.base.ids import random_id
from kvstore.node.components import MemberStore
from kvstore.node.duplicates import refuse_lost_copy
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.node import NodeConfig
from kvstore.server.meta.replacement import Former, Membership, request_replacement
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.lost_copies import COPIES_MAX

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SetAside:
    config: NodeConfig
    store: MemberStore
    make_peers: Callable[[], PeerClient]
    exits: AsyncExitStack  # the node's, so that stopping it disconnects from the peers
    clock: Clock
    rng: random.Random
    move: Callable[[str], object]  # takes the reason, and returns the files' new location

    async def resume(self) -> bool:
        """Finish a move that a crash interrupted. Then move the files if the last run stopped because they diverged,
        and return whether it did so. Raises StartRefused.

        If the cluster needs the diverged files after all, the node runs on them and asks again later.
        """
        try:
            self.store.finish_set_aside()
        except (OSError, DamagedRecord) as error:
            raise StartRefused(f"can't use the directory {self.config.data}: {error}") from error
        if not (evidence := self._stored_divergence()):
            return False
        try:
            await self.move_if_safe(DirectoryLost(evidence))
        except StartRefused as obstacle:
            if not self._stored_divergence():  # the files have begun to move
                raise
            logger.warning("starting with the present files: %s", obstacle.__cause__ or obstacle)
            return False
        return True

    async def move_if_safe(self, lost: DirectoryLost) -> None:
        """Raises StartRefused, or StartedTooEarly if the obstacle may pass."""
        config, store, peers = self.config, self.store, self.make_peers()
        self.exits.push_async_callback(peers.close)
        try:
            await refuse_lost_copy(config, store, peers, self.clock)
            with store.locked():
                try:
                    successor = await self._approved_successor(lost, peers)
                except StartRefused as obstacle:
                    raise type(obstacle)(_refusal(lost, config, str(obstacle))) from obstacle
                store.save_intent(successor)
                copy = self.move(str(lost))
            logger.error("%s; the files were moved to %s, and this node replaces its former member", lost, copy)
        except (OSError, DamagedRecord) as error:
            raise StartRefused(f"{lost}; can't set the files in {config.data} aside: {error}") from error
        finally:
            await self.exits.aclose()

    def _stored_divergence(self) -> str:
        """Why the last run decided to set its files aside, or "" if it did not or they have moved."""
        try:
            own = self.store.load()
        except OSError, DamagedRecord:  # the start reports that
            return ""
        return own.diverged if own is not None and own.replaces is None else ""

    async def _approved_successor(self, lost: DirectoryLost, peers: PeerClient) -> Membership:
        try:
            own = self.store.load()
        except DamagedRecord as error:
            raise StartRefused(f"it cannot tell which member it was: {error}") from None
        if own is None:
            raise StartRefused("it cannot tell which member it was: the directory has no MEMBER file")
        if own.name != self.config.name:
            raise StartRefused(f"the directory belongs to node {own.name}, not {self.config.name}: check --data")
        if len(self.store.copies(own.cluster)) >= COPIES_MAX:
            raise StartRefused(
                f"it already keeps {COPIES_MAX} lost directories (lost-*), so its disk is probably failing"
            )
        if own.replaces is not None:  # lost again before it joined, so these files hold nothing
            return own
        former = Former(node=own.node, file=lost.file, reason=str(lost))
        successor = msgspec.structs.replace(own, node=random_id(self.rng), replaces=former)
        logger.warning("%s; asking the cluster whether this node may replace itself", lost)
        await request_replacement(self.config, peers, successor, dry_run=True)
        return successor


def _refusal(lost: DirectoryLost, config: NodeConfig, obstacle: str) -> str:
    damaged = config.data / lost.file
    damage = str(lost) if str(damaged) in str(lost) else f"{damaged}: {lost}"
    return (
        f"{damage}. This node does not replace itself, because {obstacle}. Its files stay in place. If they held the "
        "cluster's last copy, restore a backup into a new cluster (`kvctl restore`); if a shard has other replicas but "
        "has lost its majority, run `kvctl recover` on the other nodes. To give up this node's data, move "
        f"{config.data} away and start with an empty directory; in a cluster, run `kvctl node remove {config.name}` "
        "first and start with --join"
    )
