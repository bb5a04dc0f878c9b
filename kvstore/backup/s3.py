"""A store in an S3-compatible bucket. It needs the `s3` extra, so only `location.open_store` imports it.

Invariant: nothing is published until the server has refused a conditional write of the same kind, single or multipart.
Invariant: each object carries a random id of its upload. When a retried request finds the name taken, that id tells
           its own first attempt from another writer.
Invariant: credentials are fetched from a metadata service only on request.
"""

from __future__ import annotations

import base64
import hashlib
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, Self

import boto3
import botocore.session
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError

from kvstore.backup.store import (
    ABANDONED_SECONDS,
    NAME,
    READ_BYTES,
    AlreadyExists,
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
ATTEMPTS = 3  # per request
FIRST_PAGE_KEYS, PAGE_KEYS = 100, 1_000  # a short range does not pay for a whole page
PROBE = ".conditional-writes"
UPLOAD_ID = "upload"  # in an object's metadata
_BELOW_DIGITS = "".join(map(chr, range(ord("0"))))
_METADATA_PROVIDERS = ("iam-role", "container-role")


class S3Store:
    """Without `endpoint`, the AWS variables and files choose it, as they do the region and the credentials."""

    def __init__(self, bucket: str, prefix: str, *, endpoint: str | None = None, instance_role: bool = False) -> None:
        self.bucket = bucket
        self.prefix = "".join(f"{part}/" for part in prefix.split("/") if part)
        self._probed: set[bool] = set()  # the values of `multipart`
        if not bucket or endpoint == "":
            raise StoreError(
                "the S3 endpoint is empty" if bucket else "the URL names no bucket: use s3://BUCKET/PREFIX"
            )
        config = Config(
            connect_timeout=CONNECT_SECONDS,
            read_timeout=READ_SECONDS,
            retries={"mode": "standard", "total_max_attempts": ATTEMPTS},
            request_checksum_calculation="when_required",  # many servers know only Content-MD5
            response_checksum_validation="when_required",
        )
        try:
            session = botocore.session.get_session()
            if not instance_role:
                session.set_config_variable("defaults_mode", "legacy")  # "auto" asks the service for the region
                for provider in _METADATA_PROVIDERS:
                    session.get_component("credential_provider").remove(provider)
            aws = boto3.Session(botocore_session=session, region_name=os.environ.get("AWS_REGION") or None)
            self.client = aws.client("s3", endpoint_url=endpoint, config=config)
        except (BotoCoreError, ValueError) as error:
            raise StoreError(f"{self.url()}: {error}") from None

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
            raise StoreError(f"{self.url(name)}: {error}") from None

    def read(self, name: str) -> Iterator[bytes]:
        """A broken response continues where it stopped: servers drop the connections that a merge leaves idle."""
        key = self.prefix + check_name(name)
        position, failures = 0, 0
        resume: dict[str, Any] = {}
        with self.errors(name):
            while True:
                try:
                    response = self.client.get_object(Bucket=self.bucket, Key=key, **resume)
                except ClientError as error:
                    if _code(error) == "NoSuchKey":
                        raise not_found(self.url(name)) from None
                    raise
                if resume and not response.get("ContentRange", "").startswith(f"bytes {position}-"):
                    response["Body"].close()
                    raise StoreError(f"{self.url(name)}: the download broke off, and the server cannot resume it")
                try:
                    with closing(response["Body"]) as body:
                        for data in body.iter_chunks(READ_BYTES):
                            position, failures = position + len(data), 0
                            yield data
                    return
                except BotoCoreError:
                    failures += 1
                    if failures == ATTEMPTS:
                        raise
                    resume = {"Range": f"bytes={position}-", "IfMatch": response["ETag"]} if position else {}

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
        with self.errors(name):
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
                        self.client.abort_multipart_upload(**upload)
                        count += 1
        return count

    def probe(self, *, multipart: bool) -> None:
        """Raises StoreError unless the server refuses to create PROBE twice. The object stays for later runs."""
        if multipart in self._probed:
            return
        for _ in range(2):
            with _ObjectUpload(self, PROBE, replace=False) as upload, self.errors(PROBE):
                upload.write(b"kvstore checks with this object that the server honours If-None-Match.\n")
                try:
                    upload.send({"IfNoneMatch": "*"}, multipart=multipart)
                except ClientError as error:
                    if _code(error) == "PreconditionFailed":
                        self._probed.add(multipart)
                        return
                    if _code(error) != "NotImplemented":
                        raise
        raise StoreError(
            f"{self.url()}: the server does not honour If-None-Match{' in multipart uploads' if multipart else ''}, "
            "so two followers could overwrite each other; use a server with conditional writes"
        )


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
    """One request, or a multipart upload once the data exceeds PART_BYTES."""

    def __init__(self, store: S3Store, name: str, *, replace: bool) -> None:
        self._store = store
        self._client = store.client
        self._name = name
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
            with suppress(BotoCoreError, ClientError):  # `clean` gets it later
                self._client.abort_multipart_upload(**self._object, UploadId=self._multipart)

    def write(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) > PART_BYTES:
            self._store.probe(multipart=True)
            with self._store.errors(self._name):
                self._send_part()

    def _send_part(self) -> None:
        if not self._multipart:
            self._multipart = self._client.create_multipart_upload(**self._object, Metadata=self._metadata)["UploadId"]
        data, number = bytes(memoryview(self._buffer)[:PART_BYTES]), len(self._parts) + 1
        sent = self._client.upload_part(
            **self._object, UploadId=self._multipart, PartNumber=number, Body=data, ContentMD5=_md5(data)
        )
        self._parts.append({"PartNumber": number, "ETag": sent["ETag"]})
        del self._buffer[:PART_BYTES]

    def send(self, condition: dict[str, Any], *, multipart: bool) -> None:
        if not multipart:
            data = bytes(self._buffer)
            self._client.put_object(
                **self._object, Body=data, ContentMD5=_md5(data), Metadata=self._metadata, **condition
            )
            return
        self._send_part()
        self._client.complete_multipart_upload(
            **self._object, UploadId=self._multipart, MultipartUpload={"Parts": self._parts}, **condition
        )
        self._multipart = ""

    def commit(self) -> None:
        url, multipart = self._store.url(self._name), bool(self._parts)
        self._store.probe(multipart=multipart)
        with self._store.errors(self._name):
            condition = {"IfNoneMatch": "*"}
            if self._replace:
                if (old := self._head()) is None:
                    raise not_found(url)
                condition = {"IfMatch": old["ETag"]}
            try:
                self.send(condition, multipart=multipart)
            except ClientError as error:
                if _code(error) not in (
                    "PreconditionFailed",
                    "ConditionalRequestConflict",
                    "NoSuchUpload",
                    "NoSuchKey",
                ):
                    raise
                found = self._head()
                if found is None and self._replace:
                    raise not_found(url) from None
                if found is None:
                    raise
                if self._metadata[UPLOAD_ID] not in found["Metadata"].values():  # servers differ in the name's case
                    raise AlreadyExists(f"{url} already exists") from None

    def _head(self) -> Any:
        try:
            return self._client.head_object(**self._object)
        except ClientError as error:
            if _code(error) in ("404", "NoSuchKey"):
                return None
            raise
