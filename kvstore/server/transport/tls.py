"""Loads, validates and reloads a node's certificate, key and CA bundle. Imported only when TLS is configured.

Invariant: files take effect only after the node has completed a mutual handshake with itself using them, so a bad or
           half-written file never replaces a working one. Open connections are not affected by a reload.
"""

import asyncio
import hashlib
import logging
import ssl
import stat
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import NoReturn

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from kvstore.base.errors import StartedTooEarly, StartRefused
from kvstore.base.limits import MIB
from kvstore.base.trust import Trust
from kvstore.server.config.node import Phase
from kvstore.server.transport.certificates import hosts_of, is_ca, is_node, issuers_of, strict_faults
from kvstore.wire.trust import VERIFY_FLAGS

logger = logging.getLogger(__name__)

POLL_SECONDS = 1.0
FILE_BYTES_MAX = MIB
_ISSUER_UNKNOWN = 20  # OpenSSL's X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY
_HOST_MISMATCH = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH


@dataclass(frozen=True, slots=True)
class Contexts:
    server: ssl.SSLContext
    client: ssl.SSLContext
    expiry: dict[str, float]  # Unix time, for "node" and "ca"
    server_h2: ssl.SSLContext  # also offers HTTP/2, for the etcd API
    trust: Trust  # without secrets


class _SessionWithNode(ssl.SSLObject):
    """The dialing end. OpenSSL alone accepts any certificate that names the host, even a client's."""

    def do_handshake(self) -> None:
        super().do_handshake()
        if not is_node(self.getpeercert(binary_form=True) or b""):
            raise ssl.SSLCertVerificationError(
                ssl.SSL_ERROR_SSL, "the peer's certificate lacks extendedKeyUsage=serverAuth,clientAuth"
            )


class NodeTls:
    """The TLS configuration of a node that peers reach at `host`. Raises StartRefused if the files are unusable."""

    def __init__(self, cert: Path, key: Path, ca: Path, *, host: str, mode: Phase = Phase.REQUIRE) -> None:
        self.mode = Phase(mode)
        self._cert, self._key, self._ca = Path(cert), Path(key), Path(ca)
        self._host = host.rstrip(".")
        self._reload_requested = asyncio.Event()
        self._contents = self._read()
        self.contexts = self._load(self._contents)

    def is_peer(self, transport: asyncio.BaseTransport) -> bool:
        """Whether the other end presented a verified node certificate."""
        session = None if transport.is_closing() else transport.get_extra_info("ssl_object")
        der = None if session is None else session.getpeercert(binary_form=True)
        return der is not None and is_node(der)

    def request_reload(self) -> None:
        self._reload_requested.set()

    async def watch(self) -> None:
        """Reload on change or on request. Rejected files are retried, since a certificate can become valid later."""
        last_error = ""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS):
                    await self._reload_requested.wait()
            requested = self._reload_requested.is_set()
            self._reload_requested.clear()
            try:
                contents = await asyncio.to_thread(self._read)
                if requested or contents != self._contents:
                    self.contexts = await asyncio.to_thread(self._load, contents)
                    self._contents = contents
                    logger.info("TLS certificates reloaded")
                last_error = ""
            except StartRefused as error:
                if requested or str(error) != last_error:
                    logger.error("TLS certificates not reloaded, keeping the current ones: %s", error)
                last_error = str(error)

    def _read(self) -> tuple[bytes, bytes, bytes]:
        return _read("--tls-cert", self._cert), _read("--tls-key", self._key), _read("--tls-ca", self._ca)

    def _load(self, contents: tuple[bytes, bytes, bytes]) -> Contexts:
        chain, bundle = _parse("--tls-cert", self._cert, contents[0]), _parse("--tls-ca", self._ca, contents[2])
        leaf = chain[0]
        self._check(leaf)
        # As an anchor, this node's own certificate would pass the handshake below, and no peer's would.
        bundle = [one for one in bundle if is_ca(one) or one.subject == one.issuer]
        if not bundle:
            raise StartRefused(f"--tls-ca {self._ca} contains no CA certificate")
        server, client = self._context(bundle, server=True), self._context(bundle, server=False)
        try:
            _handshake(server, client, self._host)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in _HOST_MISMATCH:
                self._refuse(f"is valid for {', '.join(hosts_of(leaf))}, but this node advertises {self._host}")
            hint = ""
            if error.verify_code == _ISSUER_UNKNOWN:
                missing = [leaf, *issuers_of(leaf, chain[1:])][-1].issuer.rfc4514_string()
                hint = f". Add the issuer {missing!r} to --tls-ca, or to --tls-cert if it is an intermediate below it"
            self._refuse(f"is not trusted by --tls-ca {self._ca}: {error.verify_message}{hint}")
        except (ssl.SSLError, ValueError) as error:
            self._refuse(f"cannot complete a TLS handshake: {error}")
        issuers = issuers_of(leaf, [*chain[1:], *bundle])
        self._warn_if_not_strict(server, bundle, [leaf, *issuers])
        ca_expiry = min((one.not_valid_after_utc.timestamp() for one in issuers), default=float("inf"))
        expiry = {"node": leaf.not_valid_after_utc.timestamp(), "ca": ca_expiry}
        server_h2 = self._context(bundle, server=True)
        server_h2.set_alpn_protocols(["h2", "http/1.1"])
        return Contexts(server, client, expiry, server_h2, trust_of(chain, bundle))

    def _warn_if_not_strict(
        self, server: ssl.SSLContext, bundle: list[x509.Certificate], path: list[x509.Certificate]
    ) -> None:
        """Only a warning, because nodes and this version's clients accept such certificates."""
        client = self._context(bundle, server=False)
        client.verify_flags |= ssl.VERIFY_X509_STRICT
        try:
            _handshake(server, client, self._host)
        except ssl.SSLCertVerificationError as error:
            # OpenSSL reports only the first fault, and does not say which certificate has it.
            remedies = [
                f"{one.subject.rfc4514_string()!r} with {' and '.join(faults)}"
                for one in dict.fromkeys(path)
                if (faults := strict_faults(one))
            ]
            logger.warning(
                "clients with strict certificate checks, the default from Python 3.13, will refuse --tls-cert %s "
                "under --tls-ca %s: %s. Reissue %s. Nodes, kvctl and the Python client are not affected",
                self._cert,
                self._ca,
                error.verify_message,
                "; ".join(remedies) or "the certificate or its CA to conform to RFC 5280",
            )

    def _check(self, leaf: x509.Certificate) -> None:
        now = datetime.now(UTC)
        if leaf.not_valid_after_utc < now:
            self._refuse(f"expired at {leaf.not_valid_after_utc}")
        if leaf.not_valid_before_utc > now:
            raise StartedTooEarly(
                f"--tls-cert {self._cert} is not valid until {leaf.not_valid_before_utc}; check the clock"
            )
        if not is_node(leaf.public_bytes(Encoding.DER)):
            self._refuse(
                f"is not a node certificate: it needs a subjectAltName for {self._host} and "
                "extendedKeyUsage=serverAuth,clientAuth. `kvctl certs node` creates one. Reissue the other nodes' "
                "too if they lack this, or this node will refuse them"
            )

    def _context(self, bundle: list[x509.Certificate], *, server: bool) -> ssl.SSLContext:
        """Trusts only `bundle`, never the system's CAs."""

        def refuse_password() -> NoReturn:  # OpenSSL would prompt on the terminal
            raise StartRefused(f"--tls-key {self._key} is encrypted; decrypt it with `openssl pkey`")

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags = VERIFY_FLAGS
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
        if server:
            context.verify_mode = ssl.CERT_OPTIONAL
            context.num_tickets = 0  # a resumed session would skip certificate verification
        else:
            context.hostname_checks_common_name = False
            context.sslobject_class = _SessionWithNode
        try:
            context.load_verify_locations(cadata=b"".join(one.public_bytes(Encoding.DER) for one in bundle))
        except ssl.SSLError as error:
            raise StartRefused(f"--tls-ca {self._ca}: {error}") from None
        try:
            context.load_cert_chain(self._cert, self._key, refuse_password)
        except OSError as error:
            reason = getattr(error, "reason", error.strerror)
            if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                self._refuse(f"does not match --tls-key {self._key}")
            self._refuse(f"cannot be used with --tls-key {self._key}: {reason or 'not a PEM private key'}")
        return context

    def _refuse(self, problem: str) -> NoReturn:
        raise StartRefused(f"--tls-cert {self._cert} {problem}") from None


def _read(flag: str, path: Path) -> bytes:
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
            raise StartRefused(f"{flag} {path} must be a regular file of at most {FILE_BYTES_MAX} bytes")
        return path.read_bytes()
    except OSError as error:
        raise StartRefused(f"{flag} {path}: {error.strerror}") from None


def _parse(flag: str, path: Path, data: bytes) -> list[x509.Certificate]:
    with suppress(ValueError, TypeError, KeyError, x509.InvalidVersion):
        certificates = x509.load_pem_x509_certificates(data)
        # The parser skips a truncated last certificate, and decodes names only when they are accessed.
        names = [(one.subject, one.issuer) for one in certificates]
        if len(names) == data.count(b"-----BEGIN CERTIFICATE"):
            return certificates
    raise StartRefused(f"{flag} {path} is not a complete PEM certificate file")


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> None:
    """Run a mutual handshake in memory."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname=host), server.wrap_bio(up, down, server_side=True)
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    for end in ends:
        end.do_handshake()  # raises if it is still incomplete


def trust_of(chain: list[x509.Certificate], bundle: list[x509.Certificate]) -> Trust:
    """A CA is named by its subject, which outlives a renewal. `kvctl certs ca` gives each its own."""

    def names(certificates: list[x509.Certificate]) -> tuple[str, ...]:
        return tuple(hashlib.sha256(one.subject.public_bytes()).hexdigest()[:16] for one in certificates)

    return Trust(issuers=names(issuers_of(chain[0], [*chain[1:], *bundle])), cas=names(bundle))
