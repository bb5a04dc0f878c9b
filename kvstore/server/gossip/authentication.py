"""The datagram header, authentication and replay protection.

    version (1) | form (1)    form 0 = unsigned, 1 = signed, 2 = encrypted; numbers are big-endian
    cluster (8)               prefix of the SHA-256 of the cluster id
    sender (16)               node id
    boots (4) | counter (8)   process starts, and datagrams sent since the last start
    payload                   in form 2, a 16-byte tag and the ciphertext (DatagramCipher)
    mac (32)                  HMAC-SHA-256 of the preceding bytes, in form 1

Form 1 is accepted, since a joining 0.6 node sends it until it knows the cluster version.

Other messages signed with the secret start with a different byte (0 in transport/hello, a digit in HTTP requests), so a
signature is valid for one purpose only.

Each (boots, counter) is accepted once per sender, within a window of WINDOW numbers. A restarted receiver learns the
current numbers by push-pull. Replays before that are harmless: old member updates and hints lose to newer ones, and an
ack must match its probe's random ticket. Without a secret there is no replay check, because a forger could exhaust a
member's numbers and lock it out.

Invariant: `open` accepts only datagrams from other nodes of this cluster. With a required secret, they must also be
           authentic, not seen before, and above any number passed to `hear`. Unsigned ones never move a window.
Invariant: at most `senders_max` windows of 1,024 bits are kept, and only an authentic datagram or `hear` creates one.
Invariant: checks run cheapest first; the signature is last.
"""

import hashlib
import hmac
import struct
from collections.abc import Iterable, Sequence
from enum import StrEnum

from kvstore.server.config.cluster_secrets import accepts_unsigned, signing_secret

DATAGRAM_BYTES_MAX = 1_400
"""Fits an Ethernet frame with every header that tunnels add, so that nothing is fragmented."""
HEADER_VERSION = 1
WINDOW = 1_024
COUNTER_MAX = (1 << 64) - 1
BOOTS_MAX = (1 << 32) - 1

_HEAD = struct.Struct(">BB8s16sIQ")
_HEAD_BYTES = _HEAD.size
_MAC_BYTES = 32
_OPEN = 0
_SIGNED = 1
_ENCRYPTED = 2
_ALL_SEEN = (1 << WINDOW) - 1

TAG_BYTES = 16  # of an encrypted payload
OVERHEAD_BYTES = _HEAD_BYTES + _MAC_BYTES
"""Always includes the signature, so that records still fit after a secret is added."""
PAYLOAD_BYTES_MAX = DATAGRAM_BYTES_MAX - OVERHEAD_BYTES

Seen = tuple[bytes, int, int]
"""(16-byte node id, boots, counter): the highest number seen from a sender."""


class Refusal(StrEnum):
    """Why a datagram is dropped."""

    SIZE = "size"  # too short or too long
    VERSION = "version"
    CLUSTER = "cluster"  # from another cluster
    OWN = "own"  # has this node's id: mirrored traffic, or a copy of its directory is running
    UNSIGNED = "unsigned"
    SIGNED = "signed"  # signed, but this node has no secret
    REPLAYED = "replayed"  # already seen, older than the window, or from an earlier boot
    FORGED = "forged"  # signed with none of the accepted secrets
    STRANGERS = "strangers"  # too many senders


class _Window:
    """Which numbers of one sender were seen: bit n of `seen` stands for `highest - n`."""

    __slots__ = ("boots", "highest", "seen")

    def __init__(self, boots: int, highest: int, seen: int) -> None:
        self.boots = boots
        self.highest = highest
        self.seen = seen

    def is_fresh(self, boots: int, counter: int) -> bool:
        if boots != self.boots:
            return boots > self.boots
        behind = self.highest - counter
        return behind < 0 or (behind < WINDOW and not self.seen >> behind & 1)

    def mark(self, boots: int, counter: int) -> None:
        """Record a fresh number as seen."""
        ahead = counter - self.highest
        if boots > self.boots:
            self.boots, self.highest, self.seen = boots, counter, 1
        elif ahead <= 0:
            self.seen |= 1 << -ahead
        else:  # cap the shift, or the sender could make us allocate an arbitrarily large integer
            self.seen = (self.seen << ahead | 1) & _ALL_SEEN if ahead < WINDOW else 1
            self.highest = counter

    def close_to(self, boots: int, counter: int) -> None:
        """Count everything up to this number as seen."""
        if (boots, counter) >= (self.boots, self.highest):
            self.boots, self.highest, self.seen = boots, counter, _ALL_SEEN
        elif boots == self.boots and self.highest - counter < WINDOW:
            behind = self.highest - counter
            self.seen |= _ALL_SEEN >> behind << behind


class PacketAuthenticator:
    """Signs or encrypts a node's outgoing datagrams and verifies incoming ones."""

    def __init__(
        self, *, cluster: str, node: str, boots: int, secrets: Sequence[bytes] = (), senders_max: int = 4_096
    ) -> None:
        """`boots`: the durable count of this node's starts. `secrets`: all are accepted, the first one signs."""
        assert 0 <= boots <= BOOTS_MAX
        self._tag = hashlib.sha256(cluster.encode()).digest()[:8]
        self._node = bytes.fromhex(node)
        assert len(self._node) == 16
        self._cluster = cluster
        self.set_secrets(secrets)
        self._senders_max = senders_max
        self._windows: dict[bytes, _Window] = {}
        self.boots = boots
        self._counter = 0

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        self._signing = signing_secret(secrets)
        self._accepts_unsigned = accepts_unsigned(secrets)
        self._ciphers = {secret: DatagramCipher(secret, self._cluster) for secret in secrets if secret}

    def wrap(self, payload: bytes) -> bytes:
        """Build a datagram with the next counter value."""
        assert len(payload) <= PAYLOAD_BYTES_MAX
        self._counter += 1
        if not self._signing:
            return self._header(_OPEN) + payload
        header = self._header(_ENCRYPTED)
        return header + self._ciphers[self._signing].encrypt(header, payload)

    def _header(self, form: int) -> bytes:
        return _HEAD.pack(HEADER_VERSION, form, self._tag, self._node, self.boots, self._counter)

    def open(self, datagram: bytes) -> bytes | Refusal:
        """Return the payload or the reason for rejecting it."""
        if not _HEAD_BYTES < len(datagram) <= DATAGRAM_BYTES_MAX:
            return Refusal.SIZE
        version, form, tag, sender, boots, counter = _HEAD.unpack_from(datagram)
        if version != HEADER_VERSION or form > _ENCRYPTED:
            return Refusal.VERSION
        if tag != self._tag:
            return Refusal.CLUSTER
        if sender == self._node:
            return Refusal.OWN
        if form == _OPEN:
            return datagram[_HEAD_BYTES:] if self._accepts_unsigned else Refusal.UNSIGNED
        if not self._ciphers:
            return Refusal.SIGNED
        return self._open_protected(datagram, form, sender, boots, counter)

    def _open_protected(self, datagram: bytes, form: int, sender: bytes, boots: int, counter: int) -> bytes | Refusal:
        if len(datagram) <= _HEAD_BYTES + (_MAC_BYTES if form == _SIGNED else TAG_BYTES):
            return Refusal.SIZE
        window = self._windows.get(sender)
        if window is not None and not window.is_fresh(boots, counter):
            return Refusal.REPLAYED
        payload = self._verify(datagram) if form == _SIGNED else self._decrypt(datagram)
        if payload is None:
            return Refusal.FORGED
        if window is not None:
            window.mark(boots, counter)
        elif len(self._windows) < self._senders_max:
            self._windows[sender] = _Window(boots, counter, 1)
        else:
            return Refusal.STRANGERS
        return payload

    def _verify(self, datagram: bytes) -> bytes | None:
        body, mac = datagram[:-_MAC_BYTES], datagram[-_MAC_BYTES:]
        for secret in self._ciphers:
            if hmac.compare_digest(hmac.digest(secret, body, "sha256"), mac):
                return body[_HEAD_BYTES:]
        return None

    def _decrypt(self, datagram: bytes) -> bytes | None:
        for cipher in self._ciphers.values():
            if (payload := cipher.decrypt(datagram[:_HEAD_BYTES], datagram[_HEAD_BYTES:])) is not None:
                return payload
        return None

    # -- push-pull

    def seen(self) -> list[Seen]:
        """The highest numbers seen, this node's own included."""
        own = (self._node, self.boots, self._counter)
        return [own, *((node, window.boots, window.highest) for node, window in self._windows.items())]

    def hear(self, seen: Iterable[Seen]) -> bool:
        """Merge the numbers that an authenticated peer has seen, skipping invalid ones.

        Returns True if the peer has seen a higher number from this node, as after a restore from a copy. The boot count
        then skips ahead; otherwise peers would reject all our datagrams as replays.
        """
        behind = False
        for node, boots, counter in seen:
            if len(node) != 16 or not 0 <= boots < BOOTS_MAX or not 0 <= counter <= COUNTER_MAX:
                continue
            if node == self._node:
                if (boots, counter) > (self.boots, self._counter):
                    self.boots, self._counter, behind = boots + 1, 0, True
            elif (window := self._windows.get(node)) is not None:
                window.close_to(boots, counter)
            elif self._ciphers and len(self._windows) < self._senders_max:
                self._windows[node] = _Window(boots, counter, _ALL_SEEN)
        return behind

    def forget(self, node: str) -> None:
        """Drop the member's window. A replay can then revive it, but only until it fails probes and expires again."""
        self._windows.pop(bytes.fromhex(node), None)


class DatagramCipher:
    """Encrypts datagram payloads with AES-256-SIV (RFC 5297).

    The datagram header is the nonce. A node restored from a copy repeats headers, which would break GCM or ChaCha20.
    With SIV, a repeat reveals only whether two datagrams are identical. SIV also needs no randomness, so simulations
    replay.

    `cryptography` is imported on first use, since nodes without a secret do not need it.
    """

    def __init__(self, secret: bytes, cluster: str) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        assert secret
        derivation = HKDF(SHA256(), length=64, salt=cluster.encode(), info=b"kvstore gossip encryption")
        self._aead = AESSIV(derivation.derive(secret))

    def encrypt(self, header: bytes, payload: bytes) -> bytes:
        return self._aead.encrypt(payload, [header])

    def decrypt(self, header: bytes, ciphertext: bytes) -> bytes | None:
        """None if the key is wrong, or the header or ciphertext was altered."""
        from cryptography.exceptions import InvalidTag

        try:
            return self._aead.decrypt(ciphertext, [header])
        except InvalidTag:
            return None
