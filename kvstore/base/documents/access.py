"""Credentials, and the caller's own rights. The requests that change them are in `policy_document`."""

from typing import Annotated, NotRequired, TypedDict, get_args

from kvstore.base.documents.fields import Base64, Warned, about, one_of, schema
from kvstore.base.policy_document import GRANTS_MAX, Access, Name, Role

UnixMs = Annotated[int | None, about("Unix time in milliseconds.")]


class Grant(TypedDict):
    keyspace: str
    access: Annotated[str, one_of(get_args(Access))]
    prefix: NotRequired[str]
    prefix_base64: NotRequired[Base64]


class GrantEntry(Grant):
    """An encoded `policy_document.GrantEntry`, whose schema describes it."""


class Caller(TypedDict):
    name: str
    role: str
    grants: list[Grant]
    authentication: bool


class Credential(TypedDict):
    """The public fields: never a hash."""

    name: Name
    role: Annotated[str, one_of(get_args(Role)), schema(default="")]
    grants: Annotated[list[GrantEntry], schema(maxItems=GRANTS_MAX, default=[])]
    certificate: Annotated[bool, schema(default=False)]
    created_ms: Annotated[int, about("Unix time in milliseconds.")]
    expires_ms: UnixMs
    expired: bool
    grace_until_ms: UnixMs


class UpdatedCredential(Credential, Warned):
    pass


class IssuedToken(Credential):
    token: Annotated[str | None, about("Returned only once. Null for a certificate credential.")]


class Revoked(TypedDict):
    name: str
    revoked: bool


class PolicyImported(Warned):
    skipped: list[str]


class MemberRequirements(TypedDict):
    name: str
    required: Annotated[
        list[str] | None, about("The protections without which it refuses to start. Null if it did not answer.")
    ]


class Requirements(TypedDict):
    members: list[MemberRequirements]
