"""A store in an S3-compatible bucket. It needs the `s3` extra, so only `location.open_store` imports it.

Invariant: a manifest (*.json) is written in one request: with a condition if the server was seen to honour one, and
           otherwise under `lock`, after checking that the name is free. Without either, nothing is written at all.
Invariant: other files never replace one that existed when their commit began. Two that commit at the same moment may
           both succeed, if the server ignores their condition; a manifest has their checksums.
Invariant: each object carries a random id of its upload. When a retried request finds the name taken, that id tells
           its own first attempt from another writer.
Invariant: only `Outage` decides whether a request is repeated; botocore's defaults and the AWS settings have no say.
Invariant: credentials are fetched from a metadata service only on request.
"""

import base64
import hashlib
import os
import random
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Self

import boto3
import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError, NoCredentialsError
from botocore.exceptions import ConnectionError as NoConnection

from kvstore.backups.backup.outage import Failures, Outage
from kvstore.backups.backup.store import (
    ABANDONED_SECONDS,
    NAME,
    READ_BYTES,
    AlreadyExists,
    Collided,
    FileLock,
    StoreError,
    Upload,
    check_folder,
    check_name,
    is_listed,
    not_found,
)
from kvstore.base.limits import MIB

PART_BYTES = 8 * MIB  # what an upload buffers; S3's 10,000 parts then allow 78 GiB
CONNECT_SECONDS = 10.0
READ_SECONDS = 30.0  # of silence
FIRST_PAGE_KEYS, PAGE_KEYS = 100, 1_000  # a short range does not pay for a whole page
PROBE = ".conditional-writes"
UPLOAD_ID = "upload"  # in an object's metadata
_BELOW_DIGITS = "".join(map(chr, range(ord("0"))))
_METADATA_PROVIDERS = ("iam-role", "container-role")
_AWS_FILES = {"AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials", "AWS_CONFIG_FILE": "~/.aws/config"}
_PROBE_TEXT = b"kvstore checks with this object that the server honours If-None-Match.\n"
_EXPIRED = ("ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "TokenRefreshRequired")
_IN_FLIGHT = "ConditionalRequestConflict"
_CONFLICTS = ("PreconditionFailed", _IN_FLIGHT)
_PASSING = ("RequestTimeout", "SlowDown", "Throttling", "RequestLimitExceeded", "OperationAborted")  # with any status
_UNSUPPORTED = ("NotImplemented", "501", "InvalidArgument", "InvalidRequest", "BadRequest", "400")

_check_lock: ContextVar[Callable[[], None]] = ContextVar("check_lock", default=lambda: None)
"""Called before each attempt at a PUT, because the retries may outlast a lock."""


class S3Store:
    """Without `endpoint`, the AWS variables and files choose it, as they do the region and the credentials."""

    def __init__(self, bucket: str, prefix: str, *, endpoint: str | None = None, instance_role: bool = False) -> None:
        self.bucket = bucket
        self.prefix = "".join(f"{part}/" for part in prefix.split("/") if part)
        self.lock: FileLock | None = None
        self._endpoint = endpoint
        self._instance_role = instance_role
        self._conditional: bool | None = None
        self._etag_form: str | None = None
        if not bucket or endpoint == "":
            raise StoreError(
                "the S3 endpoint is empty" if bucket else "the URL names no bucket: use s3://BUCKET/PREFIX"
            )
        self._outage = Outage(time.monotonic, random.SystemRandom())
        self._probing = threading.Lock()
        self._renewing = threading.Lock()
        self._client_files: object = _aws_files()  # as `_client` read them; None once its credentials were refused
        self._client = self._new_client()

    @property
    def client(self) -> Any:
        """A new one after the AWS files have changed, or the credentials have expired."""
        with self._renewing:
            if (files := _aws_files()) != self._client_files:
                self._client, self._client_files = self._new_client(), files
            return self._client

    def _new_client(self) -> Any:
        config = Config(
            connect_timeout=CONNECT_SECONDS,
            read_timeout=READ_SECONDS,
            retries={"mode": "standard", "total_max_attempts": 1},  # `_retry_pause` adds the others
            request_checksum_calculation="when_required",  # many servers know only Content-MD5
            response_checksum_validation="when_required",
        )
        try:
            session = botocore.session.get_session()
            if not self._instance_role:
                session.set_config_variable("defaults_mode", "legacy")  # "auto" asks the service for the region
                for provider in _METADATA_PROVIDERS:
                    session.get_component("credential_provider").remove(provider)
            aws = boto3.Session(botocore_session=session, region_name=os.environ.get("AWS_REGION") or None)
            client: Any = aws.client("s3", endpoint_url=self._endpoint, config=config)
        except (BotoCoreError, ValueError) as error:
            raise StoreError(f"{self.url()}: {error}") from None
        client.meta.events.register("request-created.s3.PutObject", lambda **_: _check_lock.get()())
        client.meta.events.register("needs-retry.s3", self._retry_pause)
        return client

    def _retry_pause(
        self, response: Any, caught_exception: Exception | None, operation: Any, request_dict: Any, **_: object
    ) -> float | None:
        """botocore calls this after each attempt, and makes another after the seconds that it returns."""
        if response is None:
            if not isinstance(caught_exception, NoConnection | HTTPClientError):
                return None
        else:
            http, parsed = response
            parsed.get("ResponseMetadata", {}).pop("MaxAttemptsReached", None)  # or every refusal would mention retries
            if not _may_pass(operation.name, http.status_code, parsed.get("Error", {}).get("Code", "")):
                self._outage.end()
                return None
        return self._outage.pause(request_dict["context"].setdefault("kvstore_failures", Failures()))

    def url(self, name: str = "") -> str:
        return f"s3://{self.bucket}/{self.prefix}{name}"

    @contextmanager
    def errors(self, name: str = "") -> Iterator[None]:
        try:
            yield
        except NoCredentialsError:
            raise StoreError(
                f"{self.url()}: no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "
                "or AWS_PROFILE, or pass --s3-instance-role"
            ) from None
        except (BotoCoreError, ClientError) as error:
            if isinstance(error, ClientError) and _code(error) in _EXPIRED:
                self._client_files = None  # a profile's credential_process may have new ones
            raise StoreError(f"{self.url(name)}: {error}") from None

    def read(self, name: str) -> Iterator[bytes]:
        """A broken response continues where it stopped: servers drop the connections that a merge leaves idle."""
        key = self.prefix + check_name(name)
        position, failures, etag, size = 0, Failures(), "", None
        with self.errors(name):
            while position != size:
                resume: dict[str, Any] = {"Range": f"bytes={position}-"} if position else {}
                try:
                    response = self.client.get_object(Bucket=self.bucket, Key=key, **resume)
                except ClientError as error:
                    if _code(error) == "NoSuchKey":
                        raise not_found(self.url(name)) from None
                    raise
                with closing(response["Body"]) as body:
                    if not resume:
                        etag, size = response.get("ETag", ""), response.get("ContentLength")
                    elif not response.get("ContentRange", "").startswith(f"bytes {position}-"):
                        raise StoreError(f"{self.url(name)}: the download broke off, and the server cannot resume it")
                    elif not etag or response.get("ETag") != etag:
                        raise StoreError(f"{self.url(name)}: the download broke off, and the file has changed since")
                    try:
                        for data in body.iter_chunks(READ_BYTES):
                            position, failures = position + len(data), Failures()
                            yield data
                        return
                    except Exception as error:  # botocore wraps only some of urllib3's errors, and not those of TLS
                        if self._outage.pause(failures) is None:  # otherwise at once, as the server does answer
                            raise StoreError(f"{self.url(name)}: {error}") from None

    def upload(self, name: str) -> Upload:
        return _ObjectUpload(self, check_name(name), replace=False)

    def replace(self, name: str) -> Upload:
        return _ObjectUpload(self, check_name(name), replace=True)

    def folders(self, prefix: str = "") -> list[str]:
        below = self.prefix + check_folder(prefix)
        with self.errors():
            pages = self._pages(Prefix=below, Delimiter="/", MaxKeys=PAGE_KEYS)
            names = {one["Prefix"][len(below) : -1] for page in pages for one in page.get("CommonPrefixes", ())}
        return sorted(name for name in names if NAME.fullmatch(name))

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        request: dict[str, Any] = {"Prefix": self.prefix + prefix, "MaxKeys": FIRST_PAGE_KEYS if end else PAGE_KEYS}
        if (after := _just_before(start)) > prefix:
            request["StartAfter"] = self.prefix + after
        found: list[str] = []
        with self.errors():
            for page in self._pages(**request):
                names = [one["Key"].removeprefix(self.prefix) for one in page.get("Contents", ())]
                found += (name for name in names if is_listed(name, prefix, start, end))
                if end and names and names[-1] >= end:
                    break
        return sorted(found)

    def _pages(self, **request: Any) -> Iterator[Any]:
        while True:
            page = self.client.list_objects_v2(Bucket=self.bucket, **request)
            yield page
            if not page.get("IsTruncated"):
                return
            token = page.get("NextContinuationToken")
            if not token or token == request.get("ContinuationToken"):
                raise StoreError(f"{self.url()}: the server cannot continue a listing")
            request |= {"ContinuationToken": token, "MaxKeys": PAGE_KEYS}

    def delete(self, name: str) -> None:
        with self.errors(name), _unless_gone("NoSuchKey"):
            self.client.delete_object(Bucket=self.bucket, Key=self.prefix + check_name(name))

    def clean(self, older_than_seconds: float = ABANDONED_SECONDS) -> int:
        count = 0
        with self.errors():
            paginator = self.client.get_paginator("list_multipart_uploads")
            for page in paginator.paginate(Bucket=self.bucket, Prefix=self.prefix):
                for one in page.get("Uploads", ()):
                    upload: dict[str, Any] = {"Bucket": self.bucket, "Key": one["Key"], "UploadId": one["UploadId"]}
                    begun = one.get("Initiated")
                    if begun is None:  # some servers date only the parts
                        parts = self.client.list_parts(**upload).get("Parts", ())
                        begun = max((part["LastModified"] for part in parts), default=None)
                    if begun is not None and time.time() - begun.timestamp() >= older_than_seconds:
                        with _unless_gone("NoSuchUpload"):
                            self.client.abort_multipart_upload(**upload)
                        count += 1
        return count

    def head(self, name: str) -> Any:
        """None if there is no such object, or a delete marker hides it."""
        try:
            return self.client.head_object(Bucket=self.bucket, Key=self.prefix + name)
        except ClientError as error:
            if _code(error) in ("404", "NoSuchKey"):
                return None
            raise

    def has_conditional_writes(self) -> bool:
        """Whether the server refuses to create PROBE twice. The object stays, so that later runs write it only once.

        Some servers take one write a second to an object. They throttle the next, which is then repeated.
        """
        with self._probing, self.errors(PROBE):
            if self._conditional is None:
                refusal = "" if self.head(PROBE) else self._put_probe(IfNoneMatch="*")
                self._conditional = (refusal or self._put_probe(IfNoneMatch="*")) in _CONFLICTS
            return self._conditional

    def if_match(self, etag: str) -> dict[str, Any]:
        """The condition in the form that the server accepts, if any. Older versions of Ceph want no quotes."""
        if self._etag_form is None:
            own = (self.head(PROBE) or {}).get("ETag", "").strip('"')
            self._etag_form = next((one for one in ('"{}"', "{}") if not self._put_probe(IfMatch=one.format(own))), "")
        return {"IfMatch": self._etag_form.format(etag.strip('"'))} if self._etag_form else {}

    def _put_probe(self, **condition: Any) -> str:
        """The code with which the server refused the condition, or nothing if it stored the object."""
        request: dict[str, Any] = {"Bucket": self.bucket, "Key": self.prefix + PROBE, "ContentMD5": _md5(_PROBE_TEXT)}
        try:
            self.client.put_object(**request, Body=_PROBE_TEXT, **condition)
        except ClientError as error:
            if _code(error) in _UNSUPPORTED:
                self.client.put_object(**request, Body=_PROBE_TEXT)  # raises, unless the condition was the reason
            elif _code(error) not in _CONFLICTS:
                raise
            return _code(error)
        return ""


def _may_pass(operation: str, status: int, code: str) -> bool:
    if code == _IN_FLIGHT:  # it does not say who has won; a multipart upload must begin again
        return operation == "PutObject"
    return code in _PASSING or status in (408, 429) or (status >= 500 and status != 501)


@contextmanager
def _unless_gone(code: str) -> Iterator[None]:
    """For a removal, whose first attempt may have succeeded unseen."""
    try:
        yield
    except ClientError as error:
        if _code(error) != code:
            raise


def _aws_files() -> list[tuple[int, int, int] | None]:
    """Differs after a change to the credentials file or the configuration file."""
    found: list[tuple[int, int, int] | None] = []
    for variable, default in _AWS_FILES.items():
        try:
            status = os.stat(os.path.expanduser(os.environ.get(variable, default)))
            found.append((status.st_ino, status.st_size, status.st_mtime_ns) if status.st_size else None)
        except OSError:
            found.append(None)
    return found


def _just_before(name: str) -> str:
    """A lower name with few others in between, because StartAfter excludes its own value.

    It does not name a folder whose files are wanted, or end in a dot: servers with real directories skip those.
    """
    stem = name.rstrip(_BELOW_DIGITS)
    if stem[-1:] in ("", "0"):
        return stem[:-1]
    return f"{stem[:-1]}{min(chr(ord(stem[-1]) - 1), '~')}~"


def _code(error: ClientError) -> str:
    return error.response.get("Error", {}).get("Code", "")


def _md5(data: bytes) -> str:
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


class _ObjectUpload:
    """One request, or a multipart upload once a file that is not a manifest exceeds PART_BYTES."""

    def __init__(self, store: S3Store, name: str, *, replace: bool) -> None:
        self._store = store
        self._name = name
        self._url = store.url(name)
        self._is_manifest = name.endswith(".json")
        self._replace = replace
        self._object: dict[str, Any] = {"Bucket": store.bucket, "Key": store.prefix + name}
        self._metadata = {UPLOAD_ID: secrets.token_hex(16)}
        self._buffer = bytearray()
        self._multipart = ""  # the server's id, while there is something to abort
        self._parts: list[Any] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._multipart:
            with suppress(StoreError, BotoCoreError, ClientError):  # `clean` gets it later
                self._store.client.abort_multipart_upload(**self._object, UploadId=self._multipart)

    def write(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) > PART_BYTES and not self._is_manifest:
            self._needed_lock()  # refuse before sending much
            with self._store.errors(self._name):
                self._send_part()

    def commit(self) -> None:
        lock = self._needed_lock()
        with self._store.errors(self._name):
            if lock is None or not self._is_manifest:
                self._publish(conditional=lock is None)
                return
            with lock(self._url) as check:
                token = _check_lock.set(check)
                try:
                    self._publish(conditional=False)
                finally:
                    _check_lock.reset(token)
                if not self._is_own(self._store.head(self._name)):
                    raise StoreError(f"{self._url} was changed by a writer that does not hold its lock")
                check()

    def _needed_lock(self) -> FileLock | None:
        if self._store.has_conditional_writes():
            return None
        if self._store.lock is None:
            raise StoreError(
                f"{self._store.url()}: the server does not honour If-None-Match, so two writers could overwrite each "
                "other, and this command takes no lock; use a server with conditional writes"
            )
        return self._store.lock

    def _publish(self, *, conditional: bool) -> None:
        condition = self._condition(conditional=conditional)
        try:
            if self._parts:
                self._complete(condition)
            else:
                data = bytes(self._buffer)
                self._store.client.put_object(
                    **self._object, Body=data, ContentMD5=_md5(data), Metadata=self._metadata, **condition
                )
        except ClientError as error:
            if _code(error) not in (*_CONFLICTS, "NoSuchUpload", "NoSuchKey"):
                raise
            found = self._store.head(self._name)
            if found is None and self._replace:
                raise not_found(self._url) from None
            if self._parts and _code(error) == _IN_FLIGHT and (found is None or self._replace):
                raise Collided(f"{self._url}: {error}") from None  # S3 cannot complete this upload any more
            if found is None:
                raise
            if not self._is_own(found):
                raise AlreadyExists(f"{self._url} already exists") from None

    def _condition(self, *, conditional: bool) -> dict[str, Any]:
        """Checks it first wherever the server may ignore it."""
        if self._replace:
            if (old := self._store.head(self._name)) is None:
                raise not_found(self._url)
            return self._store.if_match(old["ETag"]) if conditional else {}
        if (self._parts or not conditional) and self._store.head(self._name) is not None:
            raise AlreadyExists(f"{self._url} already exists")
        return {"IfNoneMatch": "*"} if conditional else {}

    def _is_own(self, found: Any) -> bool:
        return found is not None and self._metadata[UPLOAD_ID] in found["Metadata"].values()  # the name's case varies

    def _send_part(self) -> None:
        client = self._store.client
        if not self._multipart:
            self._multipart = client.create_multipart_upload(**self._object, Metadata=self._metadata)["UploadId"]
        data, number = bytes(memoryview(self._buffer)[:PART_BYTES]), len(self._parts) + 1
        sent = client.upload_part(
            **self._object, UploadId=self._multipart, PartNumber=number, Body=data, ContentMD5=_md5(data)
        )
        self._parts.append({"PartNumber": number, "ETag": sent["ETag"]})
        del self._buffer[:PART_BYTES]

    def _complete(self, condition: dict[str, Any]) -> None:
        self._send_part()
        request = {**self._object, "UploadId": self._multipart, "MultipartUpload": {"Parts": self._parts}}
        try:
            self._store.client.complete_multipart_upload(**request, **condition)
        except ClientError as error:
            if not condition or _code(error) not in _UNSUPPORTED:
                raise
            self._store.client.complete_multipart_upload(**request)
        self._multipart = ""
