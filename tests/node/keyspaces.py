"""Creates and lists keyspaces through the administration of a node."""

from typing import Any

from kvstore.base.errors import KVError
from kvstore.testing import LocalCluster


def admin_of(cluster: LocalCluster, name: str = "") -> Any:
    return (cluster.nodes[name] if name else next(iter(cluster.nodes.values()))).admin


async def create(cluster: LocalCluster, name: str, factor: int | None = None, *, through: str = "") -> Any:
    """Create a keyspace, with retries: a new placement driver first waits for node reports."""
    made: dict[str, Any] = {}

    async def done() -> bool:
        try:
            made.update(await admin_of(cluster, through).keyspaces.create(name, factor))
        except KVError as error:
            if error.code.name not in ("UNAVAILABLE", "TIMEOUT"):
                raise
        return bool(made)

    await cluster.until(done)
    return made


def rows_of(cluster: LocalCluster, keyspace: str) -> dict[int, dict[str, Any]]:
    """Return the keyspace's shards as reported by their leaders."""
    return {
        row["id"]: row
        for name, node in cluster.nodes.items()
        for row in node.admin.shards()
        if row["keyspace"] == keyspace and row["leader"] == name
    }
