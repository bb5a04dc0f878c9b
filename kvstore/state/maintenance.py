"""The steps that a shard's leader proposes by itself, in a `command.Maintain`. Clients cannot send them."""

from __future__ import annotations

import msgspec

from kvstore.state.history import Settings


class Configure(msgspec.Struct, array_like=True, tag=1, frozen=True, forbid_unknown_fields=True):
    """Adopts settings unless the shard has newer ones. The first activates history and the operations added with it."""

    settings: Settings


class Compact(msgspec.Struct, array_like=True, tag=2, frozen=True, forbid_unknown_fields=True):
    """Drops the history that is too old at the entry's timestamp."""


Step = Configure | Compact
