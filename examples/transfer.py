"""Concurrent transfers never overdraw an account, and a snapshot sees a consistent total.

Start a cluster with `kvstore dev`, then run `python examples/transfer.py 127.0.0.1:7001`.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

from kvstore.client import SyncClient, SyncTransaction


def transfer(kv: SyncClient, source: str, target: str, amount: int) -> bool:
    def move(txn: SyncTransaction) -> bool:  # may run several times, so it has no other effects
        balance = int(txn.get(source) or 0)
        if balance < amount:
            return False
        txn.put(source, str(balance - amount))
        txn.put(target, str(int(txn.get(target) or 0) + amount))
        return True

    return kv.transact(move)


def main(endpoints: str) -> None:
    with SyncClient(endpoints, timeout=30) as kv, ThreadPoolExecutor() as pool:
        kv.batch().put("bank/alice", "100").put("bank/bob", "0").commit()
        transfers = [pool.submit(transfer, kv, "bank/alice", "bank/bob", 30) for _ in range(5)]
        with kv.snapshot(prefix="bank/") as view:
            print("total:", sum(int(item.value) for item in view.scan(prefix="bank/")))
        print(sum(one.result() for one in transfers), "of 5 transfers succeeded")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7001")
