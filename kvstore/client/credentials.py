"""A client's token and TLS settings.

Invariant: if TLS is on, it is on for every connection, including those to discovered addresses.
Invariant: a token or password goes beyond loopback unencrypted only where an endpoint says http://. `uses_tls` decides
           for every connection of the clients and kvctl.
Invariant: no repr or error message contains a token.
Invariant: files are validated at construction. If one is unusable later, as during its replacement, the last good
           content is used.
"""

import os
import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvstore.base.decoding import decode_text
from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.limits import KIB
from kvstore.base.loopback import is_loopback_address
from kvstore.base.origins import RESTORE_HEADER
from kvstore.wire.trust import client_context

File = str | os.PathLike[str]

TOKEN_FILE_BYTES_MAX = 64 * KIB
_TOKEN = re.compile(r"[!-~]{1,4096}")
_ISSUER_UNKNOWN = (18, 19, 20, 21)  # OpenSSL's X509_V_ERR codes for a chain that ends in no trusted CA


class InvalidCredentials(Invalid, ValueError):
    """A token, certificate or key is unreadable or malformed, or the settings contradict each other."""


class TLSError(Unavailable):
    """The TLS handshake failed: a certificate was rejected, or only one side uses TLS."""


class Credentials:
    restores = False  # they are those of a restore or import, which may use a keyspace that is closed for it

    def __init__(
        self,
        endpoints: Sequence[str] = (),
        *,
        token: str | None = None,
        token_file: File | None = None,
        ca_file: File | None = None,
        cert_file: File | None = None,
        key_file: File | None = None,
    ) -> None:
        """See `Client` for the arguments. Raises InvalidCredentials."""
        if token is not None and token_file is not None:
            raise InvalidCredentials("give either a token or a token file, not both")
        if key_file is not None and cert_file is None:
            raise InvalidCredentials("a key file needs a certificate file")
        given = [endpoint.lower().rstrip("/").rpartition("://") for endpoint in endpoints]
        schemes = {scheme for scheme, _, _ in given}
        self._says_http = "http" in schemes
        self._bare = frozenset(address for scheme, _, address in given if not scheme)
        if ca_file is None and schemes != {"http"}:
            ca_file = os.environ.get("KVSTORE_CA_FILE") or None
        self.tls = "https" in schemes or ca_file is not None or cert_file is not None
        if self.tls and self._says_http:
            raise InvalidCredentials(
                "an http:// endpoint cannot be combined with a CA file, a certificate or an https:// endpoint: "
                "write https://HOST:PORT"
            )
        self._token_file = _absolute(token_file)
        if self._token_file is not None:
            self._token = _read_token(self._token_file)
        else:
            text = os.environ.get("KVSTORE_TOKEN", "") if token is None else token
            self._token = "" if text == "" else _checked(text, "KVSTORE_TOKEN" if token is None else "the token")
        if self._token and any("@" in endpoint for endpoint in endpoints):
            raise InvalidCredentials("a token cannot be combined with USER:PASSWORD@ in an endpoint")
        self._tls_files = _absolute(ca_file), _absolute(cert_file), _absolute(key_file)
        self._context: ssl.SSLContext | None = None
        self._versions: list[tuple[int, int, int]] = []  # of the files that `_context` was loaded from
        # If no endpoint uses TLS, a failed handshake only means that a discovered address is of no use.
        self.expects_tls = self.tls or any(map(self.uses_tls, self._bare))
        self.ssl_context()

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_context": None}

    @property
    def has_certificate(self) -> bool:
        return self._tls_files[1] is not None

    def uses_tls(self, address: str) -> bool:
        """For HOST:PORT. The answer never changes: a token file must hold a token from the start."""
        has_secret = bool(self._token) or "@" in address
        return self.tls or (has_secret and not self._allows_plaintext(address) and not is_loopback_address(address))

    def _allows_plaintext(self, address: str) -> bool:
        """An http:// endpoint speaks for the discovered addresses too, but not for another endpoint."""
        return self._says_http and address.lower() not in self._bare

    def url(self, address: str) -> str:
        """For requests only. As an endpoint, its http:// would allow more than the user did: use `endpoint`."""
        return f"{'https' if self.uses_tls(address) else 'http'}://{address}"

    def endpoint(self, address: str) -> str:
        """HOST:PORT as an endpoint for another client, which then makes the same choices."""
        return self.url(address) if self.tls or self._allows_plaintext(address) else address

    def tls_failure(self, error: BaseException) -> str | None:
        """`tls_problem`, and why TLS was used if the user did not ask for it."""
        problem = tls_problem(error)
        return problem if self.tls or not problem else f"credentials need TLS beyond loopback, but {problem}"

    def headers(self) -> dict[str, str]:
        """Those that identify the caller, with the token file's current content."""
        with suppress(InvalidCredentials, OSError):
            if self._token_file is not None and self._token_file.is_file():  # a pipe can be read only once
                self._token = _read_token(self._token_file)
        headers = {RESTORE_HEADER: "1"} if self.restores else {}
        return headers | {"Authorization": f"Bearer {self._token}"} if self._token else headers

    def ssl_context_for(self, address: str) -> ssl.SSLContext | None:
        """None if the connection to HOST:PORT is unencrypted. Raises InvalidCredentials."""
        if self.tls or not self.uses_tls(address):
            return self.ssl_context()
        self._context = self._context or client_context(None)  # late, because loading the system's CAs is slow
        return self._context

    def ssl_context(self) -> ssl.SSLContext | None:
        """None unless `tls`. Reloads files that changed. Raises InvalidCredentials if they have never been loaded."""
        if not self.tls:
            return None
        versions = []
        with suppress(OSError):
            stats = [path.stat() for path in self._tls_files if path is not None and path.is_file()]
            versions = [(stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats]
        if self._context is None or versions != self._versions:
            try:
                self._context, self._versions = _load_context(*self._tls_files), versions
            except InvalidCredentials:
                if self._context is None:
                    raise
        return self._context


def tls_problem(error: BaseException | None) -> str | None:
    """Describe the handshake failure behind a connection error. None if it has another, possibly transient, cause."""
    while error is not None:
        if isinstance(error, ssl.SSLError):
            if message := getattr(error, "verify_message", None):
                step = "; give the cluster's CA file" if getattr(error, "verify_code", 0) in _ISSUER_UNKNOWN else ""
                return f"cannot verify the node's certificate: {message}{step}"
            reason = getattr(error, "reason", None) or ""
            if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
                return "the node does not serve TLS; to connect unencrypted, write http://HOST:PORT"
            if "ALERT" in reason:
                return f"the node rejected the TLS handshake: {reason.lower().replace('_', ' ')}"
        error = error.__cause__
    return None


def _absolute(file: File | None) -> Path | None:
    """Survives a change of directory. Symbolic links stay unresolved, because Kubernetes rotates secrets with them."""
    return None if file is None else Path(file).absolute()


def _checked(token: object, source: str) -> str:
    if not isinstance(token, str) or not _TOKEN.fullmatch(clean := token.removeprefix("\ufeff").strip()):
        raise InvalidCredentials(f"{source} must be a string of 1 to 4096 printable ASCII characters without spaces")
    return clean


def _read_token(path: Path) -> str:
    """The first line that is neither blank nor a comment. A root token file has a second one during rotation."""
    try:
        with path.open("rb") as file:
            data = file.read(TOKEN_FILE_BYTES_MAX + 1)
    except OSError as error:  # the name is left out: it may be a token that was passed as a file by mistake
        raise InvalidCredentials(f"cannot read the token file: {error.strerror}") from None
    if len(data) > TOKEN_FILE_BYTES_MAX:
        raise InvalidCredentials(f"{path} is too large for a token file")
    for line in map(str.strip, decode_text(data, "replace").splitlines()):
        if line and not line.startswith("#"):
            return _checked(line, f"the token in {path}")
    raise InvalidCredentials(f"{path} contains no token")


def _load_context(ca: Path | None, cert: Path | None, key: Path | None) -> ssl.SSLContext:
    try:
        context = client_context(ca)
    except OSError as error:
        reason = "it contains no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise InvalidCredentials(f"cannot load the CA file {ca}: {reason}") from None
    if cert is not None:
        try:
            context.load_cert_chain(cert, key, password="")  # without a password, OpenSSL would prompt for one
        except OSError as error:
            reason = "they must be PEM, unencrypted and match" if isinstance(error, ssl.SSLError) else error.strerror
            raise InvalidCredentials(f"cannot load the certificate {cert} and key {key or cert}: {reason}") from None
    return context
