"""Encrypted datagrams: size, integrity, replays, rotation and repeated headers."""

import itertools
import random

from kvstore.server.config.cluster_secrets import NO_SECRET
from kvstore.server.gossip.authentication import DATAGRAM_BYTES_MAX, PAYLOAD_BYTES_MAX, DatagramCipher, Refusal
from tests.server.gossip.datagrams import ONE, OTHER, SECRET, changed, seal


def test_payloads_are_hidden_fit_and_are_accepted_once() -> None:
    sender, receiver = seal(ONE), seal()
    for payload in (b"x", b"x" * PAYLOAD_BYTES_MAX):
        datagram = sender.wrap(payload)
        assert len(datagram) <= DATAGRAM_BYTES_MAX and b"xxxx" not in datagram
        assert receiver.open(sender.wrap(b"signed")) == b"signed"
        assert receiver.open(datagram) == payload
        assert receiver.open(datagram) is Refusal.REPLAYED


def test_damaged_datagrams_are_rejected_without_moving_the_window() -> None:
    rng, receiver = random.Random(1), seal()
    datagram = seal(ONE).wrap(b"hello" * 8)
    for at in range(len(datagram)):
        for damaged in (changed(datagram, at), datagram[:at], datagram[:at] + rng.randbytes(rng.randrange(9, 1_400))):
            assert isinstance(receiver.open(damaged), Refusal)
    for form in (b"\0", b"\1"):
        assert isinstance(receiver.open(datagram[:1] + form + datagram[2:]), Refusal)
    assert receiver.open(datagram) == b"hello" * 8


def test_rotation() -> None:
    steps = [(SECRET,), (SECRET, OTHER), (OTHER, SECRET), (OTHER,)]
    sender, receiver = seal(ONE), seal()
    for sends, accepts in itertools.product(steps, repeat=2):
        sender.set_secrets(sends)
        receiver.set_secrets(accepts)
        assert receiver.open(sender.wrap(b"x")) == (b"x" if sends[0] in accepts else Refusal.FORGED)


def test_a_repeated_header_does_not_repeat_the_key_stream() -> None:
    first, same, other = (seal(ONE).wrap(start + bytes(32)) for start in (b"a", b"a", b"b"))
    assert first == same and first[-32:] != other[-32:]


def test_clusters_that_share_a_secret_have_different_keys() -> None:
    assert DatagramCipher(SECRET, "a").decrypt(b"h", DatagramCipher(SECRET, "b").encrypt(b"h", b"x")) is None


def test_unsigned_datagrams_do_not_move_the_window() -> None:
    receiver = seal(secrets=(SECRET, NO_SECRET))
    assert receiver.open(seal(ONE, secrets=(), boots=9).wrap(b"x")) == b"x"
    assert receiver.open(seal(ONE).wrap(b"y")) == b"y"
