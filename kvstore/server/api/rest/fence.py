"""TOKEN:KEY, the text form of a fence: a write applies only while the create revision of KEY is TOKEN."""

from collections.abc import Mapping

from kvstore.base.errors import Invalid
from kvstore.operations import check_key
from kvstore.operations.batches import Fence
from kvstore.server.api.rest.arguments import INT64_MAX, integer


def parse_fence(text: bytes) -> Fence:
    """Raises Invalid or TooLarge."""
    token, _, key = text.partition(b":")
    if not key:
        raise Invalid("a fence must be TOKEN:KEY, where TOKEN is the create revision of the lock's key")
    check_key(key)
    return Fence(key, integer(token.decode("latin-1"), "the fencing token", low=1, high=INT64_MAX))


def fence_in(query: Mapping[str, bytes]) -> Fence | None:
    return parse_fence(query["fence"]) if "fence" in query else None
