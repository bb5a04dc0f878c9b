"""The rules by which nodes, clients and tools verify certificates.

Invariant: every TLS context that verifies certificates has VERIFY_FLAGS. Python's default adds strict RFC 5280
           checks, which many private CAs fail.
"""

import os
import ssl

# Any CA in the CA file ends a chain, so an intermediate can be trusted without its root and the root's other CAs.
VERIFY_FLAGS = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN


def client_context(ca_file: str | os.PathLike[str] | None) -> ssl.SSLContext:
    """Trusts the CAs in `ca_file`, or the system's if it is None. Raises OSError."""
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags = VERIFY_FLAGS
    return context
