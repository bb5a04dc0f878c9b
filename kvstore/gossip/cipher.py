"""Encrypts datagram payloads with AES-256-SIV (RFC 5297).

The datagram header is the nonce. A node restored from a copy repeats headers, which would break GCM or ChaCha20. With
SIV, a repeat reveals only whether two datagrams are identical. SIV also needs no randomness, so simulations replay.

`cryptography` is imported on first use, since nodes without a secret do not need it.
"""

from __future__ import annotations

TAG_BYTES = 16


class DatagramCipher:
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
