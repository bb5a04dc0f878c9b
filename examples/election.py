"""A standby takes over when the leader resigns, and an observer follows the change.

Start a cluster with `kvstore dev`, then run `python examples/election.py 127.0.0.1:7001`.
"""

import asyncio
import sys

from kvstore.client import Client
from kvstore.recipes import Election


async def main(endpoints: str) -> None:
    async with Client(endpoints, timeout=30) as kv:
        candidates = {name: Election(kv, "scheduler", value=name) for name in ("a", "b")}
        await candidates["a"].campaign()
        standby = asyncio.create_task(candidates["b"].campaign())

        async with Election(kv, "scheduler").observe() as leaders:
            async for leader in leaders:
                if leader is not None:
                    print("leader:", leader.value.decode())
                    if leader.value == b"b":
                        break
                    await candidates["a"].resign()

        await standby
        await kv.put("scheduler/plan", "written by b", fence=candidates["b"])
        await candidates["b"].resign()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7001"))
