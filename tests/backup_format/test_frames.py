"""A piece reads back as written or is refused, and old pieces stay readable.

Streams are divided at any point, each byte is flipped, and frames are omitted or swapped. A stored sample pins the
format.
"""

import random
import zlib

import pytest

from kvstore.backup_format.frames import (
    BackupDamaged,
    Compressor,
    Frame,
    FrameReader,
    Kind,
    PieceEnd,
    block_of,
    encode_end,
    encode_frame,
    encode_header,
)
from kvstore.backup_format.piece import PieceCheck
from kvstore.storage.protocol import Record
from kvstore.storage.state.chunks import Pair
from tests.backups.backup.pieces import blocks_of, frames_of, header, stream_of

DATA = {
    b"a": Record(b"1", 7, 5, 3),
    b"b": Record(b"", 9, 9, 1),
    b"c": Record(b"v" * 40, 2, 1, 2),
    b"d": Record(b"", 1, 1, 1),
}

GOLDEN = bytes.fromhex(
    "48000000a08ea6666f726d617401a7636c7573746572a6633066666565a46e6f6465a26e31a86b6579737061636501ad6b65"
    "7973706163655f6e616d65a764656661756c74a57374617274c40400000001a3656e64c40400000002a5736861726402a776"
    "657273696f6e03a87265766973696f6ecd03e8a5696e6465784da47465726d04a57374616d70cf0000018bcfe56800a87461"
    "6b656e5f6d73cf0000018bcfe56800a5c7f5f342000000a4940200c296c406640000000161c41d0000000000000007000000"
    "0000000005000000000000000331cad368e5c406640000000162c41c00000000000000090000000000000009000000000000"
    "0001276bf4cec406640000000163c44400000000000000020000000000000001000000000000000276767676767676767676"
    "76767676767676767676767676767676767676767676767676767676767666fa2874e1d2fa318f1b01cf420000002f940201"
    "c392c406640000000164c41c00000000000000010000000000000001000000000000000107eae7f83cce6ab3a699d62f4500"
    "000005930204ccb1ee135b2b"
)


def checked(stream: bytes) -> list[Pair]:
    """Verify that the segment is complete and return its records."""
    check = PieceCheck()
    reader = FrameReader()
    pairs = [pair for frame in reader.feed(stream) for pair in check.accept(frame)]
    reader.finish()
    check.info("piece", "", len(stream))
    return pairs


def test_a_blob_of_this_format_stays_readable() -> None:
    assert stream_of(header(), DATA) == GOLDEN
    assert len(checked(GOLDEN)) == len(DATA)


def test_any_portions_give_the_same_frames() -> None:
    stream = stream_of(header(), DATA)
    rng = random.Random(3)
    for _ in range(30):
        reader = FrameReader()
        frames: list[Frame] = []
        at = 0
        while at < len(stream):
            size = rng.choice((1, 2, 7, 100))
            frames += reader.feed(stream[at : at + size])
            at += size
        reader.finish()
        assert frames == frames_of(stream)


def test_every_flipped_byte_and_every_cut_is_found() -> None:
    stream = stream_of(header(), DATA)
    for place in range(len(stream)):
        damaged = bytearray(stream)
        damaged[place] ^= 0x10
        with pytest.raises(BackupDamaged):
            checked(bytes(damaged))
        with pytest.raises(BackupDamaged):
            checked(stream[:place])


def test_a_frame_that_is_lost_repeated_or_out_of_its_place() -> None:
    frames = [encode_frame(frame.kind, frame.body) for frame in frames_of(stream_of(header(), DATA))]
    assert len(frames) == 4
    assert checked(b"".join(frames))
    for place in range(4):
        with pytest.raises(BackupDamaged):
            checked(b"".join(frames[:place] + frames[place + 1 :]))
        with pytest.raises(BackupDamaged):
            checked(b"".join(frames[: place + 1] + frames[place:]))
    with pytest.raises(BackupDamaged, match="expected block 0"):
        checked(b"".join([frames[0], frames[2], frames[1], frames[3]]))


@pytest.mark.parametrize(
    ("head", "blocks", "why"),
    [
        (header(b"b"), blocks_of(DATA), "out of order or out of range"),
        (header(b"", b"c"), blocks_of(DATA), "out of order or out of range"),
        (header(shard=3), blocks_of(DATA), "expected block"),
        (header(format=2), [], "format 2"),
        (header(b"x", b"b"), [], "range is empty"),
    ],
)
def test_blocks_that_are_sound_and_do_not_belong_here(head: object, blocks: list[bytes], why: str) -> None:
    stream = b"".join([encode_header(head), *[encode_frame(Kind.BLOCK, one) for one in blocks]])  # type: ignore[arg-type]
    with pytest.raises(BackupDamaged, match=why):
        checked(stream + encode_end(PieceEnd(2, 4, 1)))


def test_a_record_that_was_damaged_before_it_was_sent() -> None:
    """The frame and block checksums were computed over the corrupt data, so only the record checksum detects it."""
    block = blocks_of(DATA)[0]
    place = block.index(b"1")  # the value of the first record
    corrupt = block[:place] + b"2" + block[place + 1 : -4]
    corrupt += zlib.crc32(corrupt).to_bytes(4, "little")
    assert corrupt != block
    stream = encode_header(header()) + encode_frame(Kind.BLOCK, corrupt)
    with pytest.raises(BackupDamaged, match="block 0: the record"):
        checked(stream)


def test_the_reason_of_an_aborted_stream_is_reported() -> None:
    stream = encode_header(header()) + encode_frame(Kind.FAILED, b"the map has grown")
    with pytest.raises(BackupDamaged, match="the node aborted the stream: the map has grown"):
        checked(stream)


def test_only_what_shrinks_is_compressed() -> None:
    rng = random.Random(5)
    noise, text = rng.randbytes(20_000), b"words and words and more words " * 700
    compressor = Compressor(enabled=True)
    kinds = [frames_of(compressor.frame(block))[0].kind for block in [text, noise, *[text] * 15, text]]
    assert kinds == [Kind.COMPRESSED, *[Kind.BLOCK] * 16, Kind.COMPRESSED]
    for block in (text, noise):
        assert block_of(frames_of(Compressor(enabled=True).frame(block))[0]) == block
        assert frames_of(Compressor(enabled=False).frame(block))[0].body == block


def test_a_bomb_and_a_length_that_lies() -> None:
    bomb = zlib.compress(bytes(9 << 20))
    with pytest.raises(BackupDamaged, match="truncated, oversized"):
        block_of(frames_of(encode_frame(Kind.COMPRESSED, bomb))[0])
    with pytest.raises(BackupDamaged, match="exceeds the limit"):
        list(FrameReader().feed(b"B\xff\xff\xff\xff"))
