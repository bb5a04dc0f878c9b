"""Sends and installs Raft snapshots.

During an installation the replica's Raft core receives no messages or ticks, so the checks made on the offer still hold
when the installation completes.

Invariant: a snapshot is accepted only if it is newer than the local commit index, does not contradict the entry there,
           and overlaps no other live or installing replica.
Invariant: the state's last transaction precedes the log reset. Startup repairs a crash between the two.
Invariant: all snapshots together process one chunk or session batch per event loop iteration (`LongWork`).
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import msgspec

from kvstore import __version__
from kvstore.base.errors import DamagedRecord
from kvstore.base.tasks import Tasks
from kvstore.base.versions import order
from kvstore.server.multiraft import ranges
from kvstore.server.multiraft.core import MultiRaftCore
from kvstore.server.multiraft.flush import Flusher
from kvstore.server.multiraft.lifecycle import EVERY_REPLICA, Lifecycle
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.membership import image_conf_state
from kvstore.server.replica.replica import Replica
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import decode_meta
from kvstore.server.transport.protocol import PeerTransport, SnapshotRefused
from kvstore.storage.errors import SnapshotLost
from kvstore.storage.protocol import ShardImage, SnapshotHeader, SnapshotReader
from raft import LogDiverged, Message, MessageType, ProgressState, SnapshotMeta, StepRefused

logger = logging.getLogger(__name__)

RESUME_SECONDS = 30.0
"""How long a partly received snapshot waits for the sender to reconnect."""
ADMIT_SECONDS = 5.0
SESSIONS_PER_STEP = 200
REFUSED_SECONDS = 0.5
"""Maximum backoff after a refused offer, which gives the receiver time to clear the conflict."""
DAMAGED_SECONDS = 5.0
"""Backoff after a snapshot met damage, in case no other replica can take over."""
VERIFIED_SECONDS = 300.0
"""How long the result of a verification waits for a caller."""
FOLLOWS_SECONDS = 1.0
"""Interval between checks of whether a receiver has caught up after its snapshot."""


class SnapshotOffer(msgspec.Struct, array_like=True, frozen=True):
    """The header of a snapshot stream."""

    group: int
    from_id: int
    to_id: int
    term: int  # of the sending leader
    image: ShardImage
    start: bytes
    end: bytes
    cluster_version: str = ""  # as the sender knows it

    @property
    def header(self) -> SnapshotHeader:
        return SnapshotHeader(group=self.group, image=self.image, start=self.start, end=self.end)

    @property
    def message(self) -> Message:
        meta = SnapshotMeta(self.image.applied_index, self.image.applied_term, image_conf_state(self.image))
        return Message(MessageType.SNAPSHOT, to_id=self.to_id, from_id=self.from_id, term=self.term, snapshot=meta)

    def append_after(self, index: int, term: int) -> Message:
        """The empty append that the leader would send if its log still had that entry."""
        return Message(MessageType.APPEND, self.to_id, from_id=self.from_id, term=self.term, index=index, log_term=term)


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(SnapshotOffer)


@dataclass(slots=True)
class Incoming:
    """A snapshot that is being installed."""

    header: bytes
    term: int  # of the leader that sends it
    replica: Replica
    next_chunk: int = 0
    receiving: bool = True  # a stream is attached; a second one would write chunks twice
    give_up: asyncio.TimerHandle | None = field(default=None)


class Snapshots:
    """Sends and installs snapshots for one node."""

    def __init__(
        self,
        core: MultiRaftCore,
        environment: Environment,
        lifecycle: Lifecycle,
        flusher: Flusher,
        schedule_iteration: Callable[[], None],
    ) -> None:
        self.core = core
        self.environment = environment
        self.lifecycle = lifecycle
        self.flusher = flusher
        self.schedule_iteration = schedule_iteration
        self.transport: PeerTransport | None = None
        self.incoming: dict[int, Incoming] = {}
        self._sending: set[tuple[int, int]] = set()
        self._refused: dict[tuple[int, int], float] = {}  # (group, replica id) -> end of the backoff, in loop time
        self._verifying: dict[Replica, asyncio.Task[bool]] = {}
        self._tasks = Tasks()

    # -- sending ---------------------------------------------------------------------------------------------------

    def send(self, replica: Replica, message: Message) -> None:
        """Start streaming the flushed state to the recipient of a Raft SNAPSHOT message."""
        key = (replica.group, message.to_id)
        node = replica.node_of.get(message.to_id)
        state = replica.state
        if key in self._sending:
            return
        loop = asyncio.get_running_loop()
        if self._refused.get(key, 0.0) > loop.time():
            replica.raw.report_snapshot(message.to_id, False)  # Raft retries at the next heartbeat
            self.core.mark(replica)
            return
        if node is None or state is None or self.transport is None:
            replica.raw.report_snapshot(message.to_id, False)
            self.core.mark(replica)
            return
        reader = self._open(replica, state)
        if reader is None:
            replica.raw.report_snapshot(message.to_id, False)
            self.core.mark(replica)
            return
        self._sending.add(key)
        self._refused.pop(key, None)
        self._tasks.spawn(self._bring_up(replica, message, node, reader))

    async def verify(self, replica: Replica) -> bool:
        """Read what a snapshot would send. Return whether that was possible, and it is intact.

        A large shard can outlast its caller's timeout. The reading then continues, and a retry takes its result.
        """
        reading = self._verifying.get(replica)
        if reading is None:
            reading = self._verifying[replica] = self._tasks.spawn(self._read_all(replica))
            loop = asyncio.get_running_loop()
            reading.add_done_callback(lambda done: loop.call_later(VERIFIED_SECONDS, self._forget, replica, done))
        await asyncio.wait([reading])  # which a cancelled caller leaves running
        self._forget(replica, reading)
        return not reading.cancelled() and reading.result()

    def _forget(self, replica: Replica, reading: asyncio.Task[bool]) -> None:
        if self._verifying.get(replica) is reading:
            del self._verifying[replica]

    async def _read_all(self, replica: Replica) -> bool:
        while not replica.failed and replica.state is not None and self.core.replicas.get(replica.group) is replica:
            if (reader := self._open(replica, replica.state)) is not None:
                break
            if replica.has_damage:
                return False
            await asyncio.sleep(self.environment.config.tick_ms / 1_000)
        else:
            return False
        try:
            for number in count():
                await self.environment.long_work.next_step()
                if reader.chunk(number) is None:
                    break
        except DamagedRecord as error:
            replica.report_damage(error)
            return False
        except SnapshotLost:
            return False
        finally:
            reader.close()
        return True

    def _open(self, replica: Replica, state: ShardState) -> SnapshotReader | None:
        """Open the flushed state, or return None if it is not ready or is damaged. State that predates a split is never
        sent, because the receiver may already have the child."""
        store = self.environment.state_store
        image = store.shards().get(replica.group)
        flushed = None if image is None else decode_meta(image.meta).descriptor
        if flushed is None or flushed.version != state.descriptor.version:
            self.environment.flush_wanted = True
            return None
        try:
            return store.open_snapshot(replica.group, flushed.start, flushed.end)
        except DamagedRecord as error:
            replica.report_damage(error)
            return None

    async def _bring_up(self, replica: Replica, message: Message, node: str, reader: SnapshotReader) -> None:
        """Send the snapshot, and pin the log until the receiver has caught up with later entries."""
        index = reader.header.image.applied_index
        self.flusher.pin(replica.group, index)
        try:
            catching_up = await self._stream(replica, message, node, reader)
            while catching_up:
                await asyncio.sleep(FOLLOWS_SECONDS)  # sleep first: the receiver looks inactive after installing
                catching_up = self._is_catching_up(replica.group, message.to_id)
        finally:
            self.flusher.unpin(replica.group, index)

    def _is_catching_up(self, group: int, receiver: int) -> bool:
        """Whether the receiver is actively replicating but has not reached the leader's flushed index."""
        replica = self.core.replicas.get(group)
        peer = None if replica is None else replica.raw.status().progress.get(receiver)
        if replica is None or peer is None or not peer.is_active or peer.state == ProgressState.SNAPSHOT:
            return False
        flushed = replica.log.snapshot()
        return flushed is not None and peer.match < flushed.index

    async def _count_receiver_as_copy(self, replica: Replica, index: int) -> None:
        """Call before the receiver can install a snapshot, after which the sender is no longer the only copy."""
        allowed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if replica.state is None or self.core.replicas.get(replica.group) is not replica:
            raise SnapshotLost("the replica was removed")
        replica.losses.count_learners_as_copies(replica.state, index, allowed.set_result)
        if not await asyncio.wait_for(asyncio.shield(allowed), RESUME_SECONDS):
            raise SnapshotLost("later entries were applied without a damaged record")

    async def _stream(self, replica: Replica, message: Message, node: str, reader: SnapshotReader) -> bool:
        """Return whether the receiver installed the snapshot."""
        header = reader.header
        index = header.image.applied_index
        offer = SnapshotOffer(
            group=replica.group,
            from_id=replica.replica_id,
            to_id=message.to_id,
            term=message.term,
            image=header.image,
            start=header.start,
            end=header.end,
            cluster_version=self.environment.cluster_version.text,
        )

        async def read_chunk(number: int) -> bytes | None:
            # Read on the event loop: a chunk takes 1 ms here, but far longer on a thread that competes for the GIL.
            await self.environment.long_work.next_step()
            if self.core.tombstones.get(replica.group) == EVERY_REPLICA:
                raise SnapshotLost("the keyspace was deleted")
            if replica.log.first_index() > index + 1:
                raise SnapshotLost("the log entries that follow the snapshot have been compacted")
            if (chunk := reader.chunk(number)) is None:
                await self._count_receiver_as_copy(replica, index)
            return chunk

        installed = False
        logger.info("group %d: sending snapshot at index %d to replica %d", replica.group, index, message.to_id)
        try:
            assert self.transport is not None
            await self.transport.send_snapshot(node, _encode(offer), read_chunk)
            installed = True
            self.environment.metrics.snapshots_sent += 1
        except DamagedRecord as error:
            replica.report_damage(error)  # it keeps its vote, so that a healthy replica can lead and send the snapshot
            self._refused[replica.group, message.to_id] = asyncio.get_running_loop().time() + DAMAGED_SECONDS
        except (ConnectionError, TimeoutError, SnapshotRefused, SnapshotLost) as error:
            if isinstance(error, SnapshotRefused):  # an overlapping replica may have to be removed first
                pause = REFUSED_SECONDS * self.environment.rng.uniform(0.5, 1.0)
                self._refused[replica.group, message.to_id] = asyncio.get_running_loop().time() + pause
            logger.warning("group %d: failed to send snapshot to replica %d: %s", replica.group, message.to_id, error)
        finally:
            self._sending.discard((replica.group, message.to_id))
            reader.close()
            # The replica may have been rebuilt and re-elected. Its new Raft core then waits for this result.
            asking = self.core.replicas.get(replica.group)
            if asking is not None:
                asking.raw.report_snapshot(message.to_id, installed)
                self.core.mark(asking)
                self.schedule_iteration()
        return installed

    # -- receiving -------------------------------------------------------------------------------------------------

    def resume_at(self, header: bytes) -> int:
        """The number of the next chunk needed for this snapshot."""
        return next((one.next_chunk for one in self.incoming.values() if one.header == header), 0)

    async def receive(self, node: str, header: bytes, chunks: AsyncIterator[tuple[int, bytes]]) -> None:
        """Install a snapshot, or resume an interrupted installation. Raises SnapshotRefused."""
        try:
            offer = _decoder.decode(header)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise SnapshotRefused(f"malformed offer: {error}") from None
        incoming = self.incoming.get(offer.group)
        if incoming is None:
            incoming = await self._begin(node, header, offer)  # registers in `incoming` before it writes state
        elif incoming.header != header or incoming.receiving:
            raise SnapshotRefused("a snapshot of this group is being installed")
        else:
            incoming.receiving = True
        if incoming.give_up is not None:
            incoming.give_up.cancel()
            incoming.give_up = None
        try:
            async for number, data in chunks:
                if number != incoming.next_chunk:
                    raise ConnectionError(f"received snapshot chunk {number}, expected {incoming.next_chunk}")
                await self.environment.long_work.next_step()
                await self._done(partial(self._install_chunk, offer, data))
                incoming.next_chunk += 1
            await self._done(lambda done: self.environment.state_store.install_finish(offer.header, done))
        except DamagedRecord as error:
            self._give_up(incoming, offer.group)
            raise SnapshotRefused(str(error)) from None
        except BaseException:
            incoming.receiving = False
            loop = asyncio.get_running_loop()
            incoming.give_up = loop.call_later(RESUME_SECONDS, self._give_up, incoming, offer.group)
            raise
        # All data is on disk, so finish even if the stream closes now.
        await asyncio.shield(self._tasks.spawn(self._load(incoming, offer), awaited=True))

    async def _load(self, incoming: Incoming, offer: SnapshotOffer) -> None:
        """Load the installed state in steps, since sessions hold up to 200,000 results. Raises SnapshotRefused."""
        group, store = offer.group, self.environment.state_store
        try:
            state = ShardState.load(group, offer.image, {}, store)
            after = b""
            await self.environment.long_work.next_step()
            while found := store.some_sessions(group, after=after, count=SESSIONS_PER_STEP):
                for _ in state.load_sessions(found):
                    await self.environment.long_work.next_step()
                after = next(reversed(found))
                await self.environment.long_work.next_step()
        except DamagedRecord as error:
            self._give_up(incoming, group)
            raise SnapshotRefused(str(error)) from None
        if self.incoming.get(group) is not incoming or self.core.replicas.get(group) is not incoming.replica:
            raise SnapshotRefused(f"replica {offer.to_id} of group {group} was removed during the installation")
        self._finish(incoming, offer, state)

    def _install_chunk(self, offer: SnapshotOffer, data: bytes, done: Callable[[], None]) -> None:
        self.environment.state_store.install_chunk(offer.group, data, done)

    async def _begin(self, node: str, header: bytes, offer: SnapshotOffer) -> Incoming:
        self._replaced_by(offer)
        replica = await self._receiver(offer)
        if replica.installing:
            raise SnapshotRefused("a snapshot of this group is being installed")
        raw = replica.raw
        if offer.term < raw.term:
            raise SnapshotRefused(f"the snapshot's term {offer.term} is stale; this replica is in term {raw.term}")
        if replica.state is not None:
            self._require_ancestor(replica, offer)
        superseded = self._replaced_by(offer)  # check again after the await
        # Also clear old data past the snapshot's end, which no local replica will own.
        held = [one.state.descriptor.end for one in (replica, *superseded) if one.state is not None]
        clear_to = max([offer.end, *held])
        if self.lifecycle.is_flushed_first((replica, *superseded), offer.start, clear_to):
            raise SnapshotRefused("the receiver must flush the shard's pending changes first")
        self.environment.cluster_version.learn(min(__version__, offer.cluster_version, key=order))
        replica.learn_sender(offer.from_id, node)
        replica.begin_install(offer.start, clear_to)
        incoming = Incoming(header=header, term=offer.term, replica=replica)
        self.incoming[offer.group] = incoming
        store, merge_apply = self.environment.state_store, self.lifecycle.merge_apply
        index, absorbed = offer.image.applied_index, [one.group for one in superseded]

        def begin(done: Callable[[], None]) -> None:
            # Start in the same callback that makes the marks durable. A flush started meanwhile lacks this replica's
            # index and also waits for the log; it skips only data that has been discarded by then.
            marked = partial(store.install_begin, offer.header, done, clear_to=clear_to, absorbed=absorbed)
            merge_apply.mark(superseded, offer.group, index, marked)

        await self._done(begin)
        merge_apply.leave(superseded, offer.group)
        return incoming

    def _require_ancestor(self, replica: Replica, offer: SnapshotOffer) -> None:
        """Raise SnapshotRefused unless the snapshot can descend from the entries that the replica has committed."""
        raw = replica.raw
        index, term = offer.image.entry_near(raw.commit)
        if raw.contradicts(index=index, term=term):
            self._step(replica, offer.append_after(index, term))  # Raft finds that it has diverged
        if raw.diverged:
            raise SnapshotRefused("the receiver's replica has diverged, and its files must be set aside first")
        if offer.image.applied_index <= raw.commit:
            self._step(replica, offer.message)  # Raft replies with its current position
            raise SnapshotRefused("the snapshot is not newer than the receiver's commit index")

    def _replaced_by(self, offer: SnapshotOffer) -> list[Replica]:
        """Return the merged-away replicas that the snapshot replaces. Raises SnapshotRefused while another shard
        occupies the range in memory or on disk. The leader retries until that shard is split, flushed or deleted."""
        group, start, end = offer.group, offer.start, offer.end
        if group in self.lifecycle.split_apply.awaiting_replay:
            raise SnapshotRefused("the receiver is waiting for the parent shard to replay its split")
        meta = decode_meta(offer.image.meta)
        if meta.descriptor.keyspace in self.environment.deleted_keyspaces:
            raise SnapshotRefused("the keyspace was deleted")
        self.lifecycle.destroy_empty([one.shard for one in meta.absorbed])
        superseded = self.lifecycle.superseded_by(meta.descriptor)
        leaving = [replica.group for replica in superseded]
        overlapping = [other for other in ranges.overlapping(self.core, group, start, end) if other not in leaving]
        if overlapping:
            raise SnapshotRefused(f"the snapshot's range overlaps local shards {overlapping}")
        awaited = [one.group for one in superseded if self.lifecycle.is_awaited(one, (group, *leaving))]
        if awaited:
            raise SnapshotRefused(f"the receiver must first merge shards {awaited} into their left neighbours")
        unflushed = [one for one in ranges.flushed_overlapping(self.core, group, start, end) if one not in leaving]
        if unflushed or self.lifecycle.is_needed_by_replay(group):
            self.environment.flush_wanted = True
            raise SnapshotRefused("the receiver must flush an applied split or merge first")
        return superseded

    async def _receiver(self, offer: SnapshotOffer) -> Replica:
        replica = self.core.replicas.get(offer.group)
        if replica is None or replica.replica_id < offer.to_id:
            self.lifecycle.admit(offer.group, offer.to_id)
            async with asyncio.timeout(ADMIT_SECONDS):
                await self._done(lambda done: self.environment.log_store.submit([], done))
            replica = self.core.replicas.get(offer.group)
        if replica is None or replica.replica_id != offer.to_id or replica.failed:
            raise SnapshotRefused(f"replica {offer.to_id} of group {offer.group} is unavailable on the receiver")
        return replica

    def _finish(self, incoming: Incoming, offer: SnapshotOffer, state: ShardState) -> None:
        """Resume the replica at the index of the complete, durable snapshot."""
        replica = incoming.replica
        del self.incoming[offer.group]
        environment = self.environment
        replica.end_install()
        self._step(replica, offer.message)
        assert replica.raw.commit == offer.image.applied_index, (replica.raw.commit, offer.image.applied_index)
        replica.adopt(state)
        replica.log.set_snapshot(offer.message.snapshot)
        overlapping = ranges.overlapping(self.core, offer.group, offer.start, offer.end)
        assert not overlapping, f"group {offer.group} was installed into the ranges of {list(overlapping)}"
        self.lifecycle.split_apply.on_installed(offer.group, offer.image.applied_index)
        environment.metrics.snapshots_installed += 1
        logger.info("group %d: installed snapshot at index %d", offer.group, offer.image.applied_index)
        self.schedule_iteration()

    def _step(self, replica: Replica, message: Message) -> None:
        try:
            replica.raw.step(message)
        except StepRefused as error:
            if isinstance(error, LogDiverged):
                self.core.on_contradicted(replica, error)
            raise SnapshotRefused(str(error)) from None
        self.core.mark(replica)
        self.schedule_iteration()

    def on_leader(self, group: int, term: int) -> None:
        """Abort an interrupted installation when a newer leader appears. The old stream will not resume, and the new
        leader cannot send a snapshot until this replica responds again."""
        incoming = self.incoming.get(group)
        if incoming is not None and incoming.term < term:
            self.abort_interrupted(group)

    def abort_interrupted(self, group: int) -> None:
        """Abort the group's installation if it is waiting for the sender to reconnect."""
        incoming = self.incoming.get(group)
        if incoming is not None and not incoming.receiving:
            if incoming.give_up is not None:
                incoming.give_up.cancel()
            self._give_up(incoming, group)

    def _give_up(self, incoming: Incoming, group: int) -> None:
        """Discard a partial installation whose stream was lost or corrupt."""
        if self.incoming.get(group) is not incoming:
            return
        del self.incoming[group]
        logger.warning("group %d: snapshot installation aborted", group)
        self.lifecycle.reload_without_state(incoming.replica)
        self.schedule_iteration()

    async def _done(self, start: Callable[[Callable[[], None]], None]) -> None:
        """Wait for the `done` of a storage call."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def done() -> None:
            if not future.done():
                future.set_result(None)

        start(done)
        await future

    async def close(self) -> None:
        """Cancel all transfers. The next startup detects partial installations."""
        for incoming in self.incoming.values():
            if incoming.give_up is not None:
                incoming.give_up.cancel()
        await self._tasks.close()
