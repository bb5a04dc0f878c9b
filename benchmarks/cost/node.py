"""`kvstore serve` with a probe, which also starts the work that a node leaves to its timers.

Invariant: the only patch to the product is around `MultiRaft.__init__`. If a name used here moves, the meter fails.
"""

import threading
from typing import Any

from benchmarks.cost.probe import Probe


def main() -> None:
    probe = Probe()
    threading.settrace(probe.counter.on_call)  # the storage threads

    from kvstore.cli.main import kvstore
    from kvstore.server.multiraft.driver import MultiRaft

    original = MultiRaft.__init__

    def init(multiraft: MultiRaft, *arguments: Any, **options: Any) -> None:
        original(multiraft, *arguments, **options)

        def send_commits() -> None:
            for _ in range(2):  # a leader sends its commit index in the second period without a commit
                multiraft.core.broadcast_commits()
            if multiraft.core.has_work:
                multiraft.schedule_iteration()

        flusher = multiraft.flusher
        probe.connect({"send_commits": send_commits, "flush": flusher.begin, "is_flushing": lambda: flusher.in_flight})

    MultiRaft.__init__ = init  # type: ignore[method-assign, assignment]
    kvstore(prog_name="kvstore")


if __name__ == "__main__":
    main()
