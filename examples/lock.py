"""Workers take turns under a lock, and fencing rejects a former holder's write.

Start a cluster with `kvstore dev`, then run `python examples/lock.py 127.0.0.1:7001`.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

from kvstore.client import FenceLost, SyncClient
from kvstore.recipes import Lock


def add_page(kv: SyncClient) -> None:
    with Lock(kv, "report", ttl=10) as lock:
        pages = int(kv.get("report/pages") or 0)
        kv.put("report/pages", str(pages + 1), fence=lock)


def main(endpoints: str) -> None:
    with SyncClient(endpoints, timeout=30) as kv, ThreadPoolExecutor() as pool:
        kv.put("report/pages", "0")
        list(pool.map(add_page, [kv] * 5))
        print("pages:", int(kv.get("report/pages") or 0))

        try:
            with Lock(kv, "report") as lock:
                kv.delete(lock.key)  # as if this process had been paused until its lease expired
                kv.put("report/pages", "0", fence=lock)
        except FenceLost:
            print("the former holder's write was rejected")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7001")
