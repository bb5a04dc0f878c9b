"""Archives written without a cluster or a follower."""

import itertools

from msgspec.structs import replace

from kvstore.backup_format.frames import FORMAT, INCREMENT_FORMAT
from kvstore.backups.archive import cuts
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.cuts import CLUSTER, ClusterManifest, Cut, KeyspaceInfo
from kvstore.backups.archive.merge import write_base
from kvstore.backups.backup.piece_files import write_piece
from kvstore.backups.backup.store import put
from kvstore.base.position import Position
from kvstore.base.shards import keyspace_prefix, keyspace_range
from kvstore.operations.leases import home_key
from kvstore.operations.snapshots import SnapshotToken
from kvstore.storage.keys import DATA
from kvstore.storage.protocol import Record
from kvstore.storage.records import encode_data
from tests.backups.backup import pieces
from tests.backups.backup.pieces import NOW_MS

STEP_MS = 30_000


class Handmade:
    def __init__(self, store, archive="a1", **cluster):
        self.store, self.id, self.manifests, self.cluster = store, archive, [], pieces.CLUSTER
        self.set_cluster(NOW_MS, **cluster)

    def set_cluster(self, time_ms, format=cuts.FORMAT, **fields):
        number = len(self.manifests) + 1
        manifest = ClusterManifest(
            format=format, archive=self.id, time_ms=time_ms, number=number, follower="f", cluster=self.cluster,
            previous=self.manifests[-1].checksum if self.manifests else "", interval_ms=STEP_MS, retain_ms=0, **fields,
        )  # fmt: skip
        self.manifests.append(cuts.sealed(manifest))
        put(self.store, cuts.cut_name(CLUSTER, number), cuts.encode(self.manifests[-1]))

    def keyspace(self, name="shop", number=1, **fields):
        info = KeyspaceInfo(cluster=self.cluster, number=number, name=name, replication_factor=1, **fields)
        return HandmadeSeries(self, info)


class HandmadeSeries:
    """`cuts` lists what was written. Cut N has revision N, and by default the time NOW_MS + N * STEP_MS."""

    def __init__(self, archive, info):
        self.archive, self.info, self.cuts = archive, info, []

    def add(self, changes=(), *, kind=None, bounds=(), leases=(), omitted=(), since=None, revision=None, **fields):
        """`changes` maps a key to None, a value, a Record, or (either, TTL in ms, lease)."""
        number, info, changes = len(self.cuts) + 1, self.info, dict(changes)
        kind = kind or ("increment" if self.cuts else "base")
        prefix, written, revision = keyspace_prefix(info.number), [], number if revision is None else revision
        for index, (low, high) in enumerate(itertools.pairwise([b"", *bounds, b"\xff\xff"]) if kind != "end" else ()):
            if index in omitted:
                continue
            header = pieces.header(
                cluster=info.cluster, keyspace=info.number, keyspace_name=info.name, start=prefix + low,
                end=keyspace_range(info.number)[1] if high == b"\xff\xff" else prefix + high,
                format=FORMAT if kind == "base" else INCREMENT_FORMAT, revision=revision,
                since=None if kind == "base" else since or number - 1,
            )  # fmt: skip
            rows = [_row(DATA + prefix + key, changes[key], number) for key in sorted(changes) if low <= key < high]
            grants = [one for one in leases if low <= home_key(one.id) < high]
            name = cuts.piece_name(info.series, number, "0" * 16, index)
            written.append(write_piece(self.archive.store, name, header, rows, grants))
        token = SnapshotToken(bytes(16), bytes.fromhex(info.series), Position([(b"", revision)], b"")).encode()
        cut = Cut(
            format=cuts.FORMAT, archive=self.archive.id, kind=kind, number=number, keyspace=info, pieces=tuple(written),
            previous=self.cuts[-1].checksum if self.cuts else "", base=number if kind == "base" else self.cuts[-1].base,
            **{"time_ms": NOW_MS + number * STEP_MS, "elapsed_ms": STEP_MS, "snapshot": token, **fields},
        )  # fmt: skip
        self.cuts.append(cuts.sealed(cut))
        put(self.archive.store, cuts.cut_name(info.series, number), cuts.encode(self.cuts[-1]))
        return self.cuts[-1]

    def merge(self):
        """Store the newest cut as a merged base."""
        archive, series, cut = Archive(self.archive.store), self.info.series, self.cuts[-1]
        names = (cuts.piece_name(series, cut.number, "m" + "0" * 16, index) for index in itertools.count())
        written = write_base(archive, archive.chain(archive.series(series), cut.number), names.__next__)
        base = cuts.sealed(replace(cut, kind="base", base=cut.number, previous=cut.checksum, pieces=tuple(written)))
        put(archive.store, cuts.base_name(series, cut.number), cuts.encode(base))
        return base


def _row(key, change, revision):
    value, ttl_ms, lease = change if isinstance(change, tuple) else (change, 0, 0)
    record = Record(value, revision, 1, revision) if isinstance(value, bytes) else value
    return key, b"" if record is None else encode_data(key, record), ttl_ms, lease
