"""Secret files, and whether a node accepts a secret."""

from kvstore.base.clock import SystemClock
from kvstore.base.errors import Unauthenticated
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.peer_api import PeerClient

SECRET = b"the-cluster-secret-0123"


async def accepts(address: str, *secrets: bytes) -> bool:
    peers = PeerClient(secrets=secrets, clock=SystemClock())
    try:
        await peers.admin(address, calls.pulse(), seconds=20)
    except Unauthenticated:
        return False
    finally:
        await peers.close()
    return True
