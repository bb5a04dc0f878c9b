"""Plain puts and gets relative to an earlier release, each with its own servers and client."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

from benchmarks.bystanders.run import Run
from benchmarks.compare import native
from benchmarks.deployments.stores import THIS_CHECKOUT, Side, Stores

RELEASE, COMMIT = "0.3.0", "ff1b9b3b56e9112d521c6b25773ede048f7ad9dd"
SIDES = {"1 caller": Side("Client"), "256 callers": Side("Client", callers=256)}
UNPACK_SECONDS = 30.0


async def against_release(run: Run) -> None:
    """Many short samples that alternate, because a machine's speed drifts."""
    checkout, archive = run.folder / "release", str(run.folder / "release.tar")
    checkout.mkdir()
    git = ["git", "-C", str(THIS_CHECKOUT), "archive", "-o", archive, COMMIT, "kvstore", "raft"]
    await native.run(git, seconds=UNPACK_SECONDS)
    await native.run(["tar", "-xf", archive, "-C", str(checkout)], seconds=UNPACK_SECONDS)
    async with Stores(run.folder, run.sizes.keys) as stores:
        for one in THIS_CHECKOUT, checkout:
            await stores.start(one, 1)
        for workload, (callers, side) in product(("get", "put"), SIDES.items()):
            old, label = replace(side, checkout=checkout), f"Plain {workload}s, {callers}"
            for order in [(side, old), (old, side)] * run.sizes.rounds:
                rates = {one: (await stores.sample(one, workload, run.sizes.seconds / 4)).rate for one in order}
                figures = {"per second": rates[side], f"relative to {RELEASE}": rates[side] / rates[old]}
                run.report.add("kvstore", {f"{label}: {name}": figure for name, figure in figures.items()})
