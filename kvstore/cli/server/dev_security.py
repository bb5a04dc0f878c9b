"""The TLS and authentication files of `kvstore dev`, as its nodes, its live view and its examples use them."""

from dataclasses import asdict, dataclass
from pathlib import Path
from ssl import SSLContext

from kvstore.base.errors import StartRefused
from kvstore.cli.server.root_token_file import read_root_tokens
from kvstore.wire.trust import client_context


@dataclass(frozen=True, slots=True)
class DevSecurity:
    """Each field is named after a flag of `kvstore serve`."""

    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_ca: Path | None = None
    root_token_file: Path | None = None

    @property
    def scheme(self) -> str:
        return "https" if self.tls_cert else "http"

    def flags(self) -> list[str]:
        return [f"--{name.replace('_', '-')}={path}" for name, path in asdict(self).items() if path]

    def check(self, host: str) -> None:
        """Raise StartRefused if nodes at `host` would reject the TLS files."""
        if self.tls_cert and self.tls_key and self.tls_ca:
            from kvstore.server.transport.tls import NodeTls

            NodeTls(self.tls_cert, self.tls_key, self.tls_ca, host=host)
        elif self.tls_cert or self.tls_key or self.tls_ca:
            raise StartRefused("--tls-cert, --tls-key and --tls-ca must be given together")

    def ssl(self) -> SSLContext | bool:
        return True if self.tls_ca is None else client_context(self.tls_ca)

    def headers(self) -> dict[str, str]:
        """Raises StartRefused."""
        if self.root_token_file is None:
            return {}
        try:
            return {"Authorization": f"Bearer {read_root_tokens(self.root_token_file)[0]}"}
        except ValueError as error:
            raise StartRefused(f"--root-token-file: {error}") from None


UNSECURED = DevSecurity()
