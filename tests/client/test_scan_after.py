"""`after=` means the same in every kind of scan."""

from datetime import UTC, datetime

import pytest

from kvstore.base.limits import KEY_BYTES_MAX
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually

LONGEST = b"p/" + b"m" * (KEY_BYTES_MAX - 2)
KEYS = [b"a", b"p/", b"p/a", b"p/a\0", b"p/b", LONGEST, b"p/z", b"q"]


@pytest.mark.medium
def test_every_scan_continues_beyond_the_key():
    with ThreadedCluster(nodes=1) as cluster:
        kv = cluster.sync_client(timeout=30)
        kv.put_many(dict.fromkeys(KEYS, "v"))
        written = kv.real_time()
        eventually(lambda: kv.real_time() > written + 0.3)
        past = datetime.fromtimestamp(written + 0.15, UTC)
        with kv.snapshot() as view:
            scans = {
                "plain": kv.scan,
                "snapshot": view.scan,
                "past": lambda **options: kv.scan_at(past, **options),
                "transaction": lambda **options: kv.transact(lambda txn: list(txn.scan(**options))),
            }
            for kind, scan in scans.items():
                for prefix in (b"", b"p/"):
                    for after in (*KEYS, b"p/aa", b"\xff"):
                        keys = [key for key in KEYS if key.startswith(prefix)]
                        for reverse, rest in (
                            (False, [key for key in keys if key > after]),
                            (True, [key for key in reversed(keys) if key < after]),
                        ):
                            found = [item.key for item in scan(prefix=prefix, after=after, reverse=reverse, limit=3)]
                            assert found == rest[:3], (kind, prefix, after, reverse)
