"""Issues X.509 certificates, and distinguishes node certificates from client certificates.

Importing `cryptography` is slow, so import this module only when TLS is in use.

Invariant: a certificate from `make_client` never passes `is_node`.
"""

import ipaddress
import os
import re
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID, NameOID

CA_DAYS = 3_650
LEAF_DAYS = 365
BACKDATE = timedelta(hours=1)  # tolerates clock differences between machines
_NODE_USAGES = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
_BAD_EXTENSION = (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)
_HOST = re.compile(r"(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*")


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key, both in PEM."""

    cert: bytes
    key: bytes = field(repr=False)

    def write(self, directory: Path, name: str, *, replace: bool = False) -> tuple[Path, Path]:
        """Write NAME.crt and NAME.key (mode 0600) and return their paths. Raises FileExistsError unless `replace`."""
        paths = directory / f"{name}.crt", directory / f"{name}.key"
        targets = [path.with_name(f".{path.name}.{os.getpid()}") if replace else path for path in paths]
        with ExitStack() as undo:
            for target, data, mode in zip(targets, (self.cert, self.key), (0o644, 0o600), strict=True):
                with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                    undo.callback(target.unlink, missing_ok=True)
                    file.write(data)
            if replace:
                for target, path in zip(targets, paths, strict=True):
                    target.replace(path)
            undo.pop_all()
        return paths


@dataclass(frozen=True, slots=True)
class Validity:
    """Invariant: a certificate works until `end`, the earliest in its chain. No other date is called its validity."""

    own_end: datetime
    ca_end: datetime | None  # the earliest of its issuers'; None if none is known

    @property
    def end(self) -> datetime:
        return min(self.own_end, self.ca_end or self.own_end)


def make_ca(*, days: float = CA_DAYS) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    # A unique name keeps the old and the new CA apart in one bundle.
    subject = _subject(f"kvstore CA {x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest[:4].hex()}")
    return _pair(_builder(subject, subject, key, days, ca=True).sign(key, hashes.SHA256()), key)


def make_node(ca: KeyPair, name: str, hosts: Sequence[str], *, days: float = LEAF_DAYS) -> KeyPair:
    """A certificate for a node reached at the given DNS names or IP addresses. Raises ValueError."""
    if not hosts:
        raise ValueError("a node certificate needs at least one host")
    names = x509.SubjectAlternativeName([_host(host) for host in dict.fromkeys(hosts)])
    return _issue(ca, name, days, [x509.ExtendedKeyUsage(_NODE_USAGES), names])


def make_client(ca: KeyPair, name: str, *, days: float = LEAF_DAYS) -> KeyPair:
    """A certificate for the principal `name`. Raises ValueError."""
    return _issue(ca, name, days, [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])])


def is_node(der: bytes) -> bool:
    """Whether a verified certificate names a host, and lists both serverAuth and clientAuth among its usages.

    In X.509 a missing extended key usage allows every usage, but openssl leaves it out of clients' certificates too.
    """
    try:
        certificate = x509.load_der_x509_certificate(der)
        return bool(hosts_of(certificate)) and any(
            set(_NODE_USAGES) <= set(extension.value)
            for extension in certificate.extensions
            if isinstance(extension.value, x509.ExtendedKeyUsage)
        )
    except (x509.InvalidVersion, *_BAD_EXTENSION):
        return False


def is_ca(certificate: x509.Certificate) -> bool:
    """True if its extensions cannot be parsed here: OpenSSL is more lenient, and checks every issuer itself."""
    try:
        return any(isinstance(one.value, x509.BasicConstraints) and one.value.ca for one in certificate.extensions)
    except _BAD_EXTENSION:
        return True


def strict_faults(certificate: x509.Certificate) -> list[str]:
    """The extensions that RFC 5280 requires and the certificate lacks, as lines of an openssl extension file."""
    try:
        critical = {one.oid: one.critical for one in certificate.extensions}
    except _BAD_EXTENSION:
        return []
    faults = []
    is_root = certificate.subject == certificate.issuer
    if is_ca(certificate) or (is_root and not hosts_of(certificate)):
        if not critical.get(ExtensionOID.BASIC_CONSTRAINTS):
            faults.append("basicConstraints=critical,CA:TRUE")
        if ExtensionOID.KEY_USAGE not in critical:
            faults.append("keyUsage=critical,keyCertSign,cRLSign")
        if ExtensionOID.SUBJECT_KEY_IDENTIFIER not in critical:
            faults.append("subjectKeyIdentifier=hash")
    if not is_root and ExtensionOID.AUTHORITY_KEY_IDENTIFIER not in critical:
        faults.append("authorityKeyIdentifier=keyid")
    return faults


def hosts_of(certificate: x509.Certificate) -> list[str]:
    return [
        str(name.value)
        for extension in certificate.extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value
        if isinstance(name, x509.DNSName | x509.IPAddress)
    ]


def issuers_of(certificate: x509.Certificate, candidates: list[x509.Certificate]) -> list[x509.Certificate]:
    """The certificate's issuer, that one's issuer, and so on. Unrelated CAs in the bundle do not count."""
    path = []
    while issuers := [one for one in candidates if one.subject == certificate.issuer]:
        certificate = max(issuers, key=lambda one: one.not_valid_after_utc)
        path.append(certificate)
        candidates = [one for one in candidates if one not in issuers]
    return path


def validity_of(cert: bytes, cas: bytes) -> Validity:
    """Of the first certificate in `cert`, under the others and `cas`, which may be empty. Raises ValueError."""
    leaf, *others = x509.load_pem_x509_certificates(cert + b"\n" + cas)
    ends = [one.not_valid_after_utc for one in issuers_of(leaf, others)]
    return Validity(leaf.not_valid_after_utc, min(ends, default=None))


def _issue(ca: KeyPair, name: str, days: float, extensions: Sequence[x509.ExtensionType]) -> KeyPair:
    try:
        bundle = x509.load_pem_x509_certificates(ca.cert)
        signer = serialization.load_pem_private_key(ca.key, None)
    except ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise ValueError("the CA must be a PEM certificate and an unencrypted PEM key") from None
    if not isinstance(signer, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ValueError("the CA key must be an ECDSA or RSA key")  # noqa: TRY004  (bad input, not a bad argument type)
    issuer = next((one for one in bundle if one.public_key() == signer.public_key()), None)
    if issuer is None:
        raise ValueError("the CA key does not match the CA certificate")
    if issuer.not_valid_after_utc < datetime.now(UTC):
        raise ValueError(f"the CA expired on {issuer.not_valid_after_utc:%Y-%m-%d}; kvctl certs ca makes a new one")
    key = ec.generate_private_key(ec.SECP256R1())
    builder = _builder(_subject(name), issuer.subject, key, days, ca=False)
    identifiers = [
        x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(one.value)
        for one in issuer.extensions
        if isinstance(one.value, x509.SubjectKeyIdentifier)
    ]
    for extension in (*extensions, *identifiers):
        builder = builder.add_extension(extension, critical=False)
    return _pair(builder.sign(signer, hashes.SHA256()), key)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: float, *, ca: bool
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATE)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=ca, path_length=0 if ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        if len(host) > 253 or not _HOST.fullmatch(host):
            raise ValueError(f"{host!r} is not a DNS name or an IP address (without scheme or port)") from None
        return x509.DNSName(host)


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return KeyPair(certificate.public_bytes(pem), private)
