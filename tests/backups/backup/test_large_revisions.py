"""A backup keeps its single moment while another caller deletes a lot."""

import pytest

from kvstore.base.limits import MIB
from kvstore.server.multiraft.backup import piece_source
from tests.backups.backup import accounts

cluster, bank, after_first_piece = accounts.cluster, accounts.bank, accounts.after_first_piece


@pytest.mark.slow
def test_a_backup_rewinds_a_divided_revision(bank, after_first_piece, monkeypatch):
    large = {b"h%02d" % number: bytes([number]) * MIB for number in range(14)}
    bank.kv.put_many(large)

    async def delete(run):
        bank.kv.transact(lambda txn: txn.delete_range("g", "z"))

    monkeypatch.setattr(piece_source, "OVERLAY_BYTES_MAX", 6 * MIB)  # pieces end early
    after_first_piece.append(delete)
    assert bank.back_up()["per_shard"] == []
    assert bank.kv.count(start="g") == 0
    with bank.restored() as copy:
        assert {item.key: item.value for item in copy.scan(start="h0", end="i")} == large
