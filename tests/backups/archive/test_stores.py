"""One contract for every store, then what is particular to directories, buckets and encryption."""

import errno
import io
import itertools
import json
import os
import random
import shutil
import socket
import stat
import sys
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from botocore.response import StreamingBody
from urllib3.exceptions import SSLError

from jepsen.memory.bucket import MemoryStore
from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.rekey import rekey_file
from kvstore.backups.backup import outage, s3
from kvstore.backups.backup import store as storage
from kvstore.backups.backup.encryption import KeyMissing, Keys, NotEncrypted, Tampered, WrongKey
from kvstore.backups.backup.location import open_store
from kvstore.backups.backup.store import (
    UPLOADS_MAX,
    AlreadyExists,
    Collided,
    DirectoryStore,
    EncryptedStore,
    StoreError,
    SubStore,
    put,
)
from kvstore.base.limits import MIB
from tests.backups.archive.s3_server import ACCESS_KEY, SECRET_KEY, imitate, refusal, s3_server, s3_url, use_endpoint  # noqa: F401

OLD, NEW = b"o" * 32, b"n" * 32
LARGE = random.Random(1).randbytes(s3.PART_BYTES + 1_000)
SIZES = pytest.mark.parametrize("data", [b"small", LARGE], ids=["small", "large"])


@pytest.fixture(params=["memory", "directory", pytest.param("s3", marks=pytest.mark.slow)])
def backend(request, tmp_path):
    if request.param == "s3":
        return request.getfixturevalue("bucket")
    return MemoryStore() if request.param == "memory" else open_store(str(tmp_path / "new" / "archive"))


@pytest.fixture
def bucket(request):
    return open_store(request.getfixturevalue("s3_url"))


@pytest.fixture(params=["plain", "encrypted", "below"])
def store(request, backend):
    if request.param == "below":
        for neighbour in ("h/0/a", "h/10/a"):
            put(backend, neighbour, b"")
        return SubStore(backend, "h/1/")
    return backend if request.param == "plain" else EncryptedStore(backend, Keys([OLD]))


def get(store, name):
    return b"".join(store.read(name))


def create(store, name, data):
    with store.upload(name) as upload:
        for at in range(0, len(data), MIB):
            upload.write(data[at : at + MIB])
        upload.commit()


# -- the contract


@pytest.mark.parametrize("data", [b"", b"small", LARGE], ids=["empty", "small", "large"])
def test_a_file_appears_at_its_commit_and_is_never_replaced(store, data):
    with store.upload("a/b") as slower:
        slower.write(data + b"!")
        assert store.list() == []
        create(store, "a/b", data)
        with pytest.raises(AlreadyExists):
            slower.commit()
    assert get(store, "a/b") == data
    assert store.list() == ["a/b"]
    assert store.clean(0) == 0


@SIZES
def test_an_upload_without_a_commit_leaves_nothing(store, data):
    with store.upload("a") as upload:
        upload.write(data)
    with pytest.raises(FileNotFoundError):
        get(store, "a")
    assert (store.list(), store.clean(0)) == ([], 0)


def test_exactly_one_of_racing_writers_wins(store):
    barrier = threading.Barrier(4)

    def race(number):
        with store.upload("next") as upload:
            upload.write(b"%d" % number)
            barrier.wait()
            try:
                upload.commit()
            except AlreadyExists:
                return []
        return [b"%d" % number]

    with ThreadPoolExecutor(4) as pool:
        winners = [data for won in pool.map(race, range(4)) for data in won]
    assert winners == [get(store, "next")]


def test_list_takes_any_prefix_and_delete_is_idempotent(store):
    names = ["a-1", "a/1", "a/b/2", "ab/é +%41", "b"]
    for name in reversed(names):
        create(store, name, name.encode())
    for prefix in ("", "a", "a/", "a/b", "a/b/2", "ab/é", "c", "b/"):
        assert store.list(prefix) == [name for name in names if name.startswith(prefix)]
    store.delete("a/1")
    store.delete("a/1")
    assert [get(store, name).decode() for name in store.list()] == [name for name in names if name != "a/1"]


def test_list_takes_a_range_and_folders_are_listed_alone(store):
    names = ["a/09-x", "a/10", "a/10-x", "a/11", "a/2/é", "a/20", "b/c/d/1", "b/e/1", "c"]
    for name in names:
        create(store, name, b"")
    bounds = ["", "a", "a/", "a/0", "a/1", "a/10", "a/10-", "a/11", "a/2/é", "a/20", "b/c/e", "b/e/1", "c", "d"]
    for prefix in ("", "a/", "a/1"):
        for start, end in [*itertools.pairwise(bounds), *((one, "") for one in bounds), ("b", "a")]:
            expected = [name for name in names if name.startswith(prefix) and start <= name < (end or "z")]
            assert store.list(prefix, start, end) == expected, (prefix, start, end)
    assert [store.folders(one) for one in ("", "a/", "b/", "b/e/", "d/")] == [["a", "b"], ["2"], ["c", "e"], [], []]
    assert store.list("../") == []
    for prefix in ("a", "../", "/"):
        with pytest.raises(StoreError, match="not a valid name"):
            store.folders(prefix)


def test_put_can_be_repeated_only_with_the_same_contents(store):
    put(store, "a", b"1")
    put(store, "a", b"1")
    with pytest.raises(AlreadyExists):
        put(store, "a", b"2")


def test_names_cannot_leave_the_store(store):
    for name in ("", "../a", "/a", "a//b", "a/", "a/../b", ".uploads/a", "a\\b", "a\0", "a\n"):
        for call in (store.upload, store.delete, lambda name: get(store, name)):
            with pytest.raises(StoreError, match="not a valid name"):
                call(name)


# -- encryption


def test_a_file_needs_its_own_name_and_key(backend):
    encrypted = EncryptedStore(backend, Keys([OLD]))
    put(encrypted, "a", b"a secret")
    put(backend, "moved", get(backend, "a"))
    put(backend, "plain", b"no secret")
    assert b"secret" not in get(backend, "a")
    assert get(EncryptedStore(backend, None), "plain") == b"no secret"
    for keys, name, error in [
        (None, "a", KeyMissing),
        (Keys([NEW]), "a", WrongKey),
        (Keys([OLD]), "moved", Tampered),
        (Keys([OLD]), "plain", NotEncrypted),
    ]:
        with pytest.raises(error, match=name):
            get(EncryptedStore(backend, keys), name)


def test_a_file_cannot_move_to_another_prefix():
    backend = MemoryStore()
    first, second = (SubStore(EncryptedStore(backend, Keys([OLD])), prefix) for prefix in ("1/", "2/"))
    put(first, "a", b"1")
    put(backend, "2/a", get(backend, "1/a"))
    assert get(first, "a") == b"1"
    with pytest.raises(Tampered):
        get(second, "a")


@SIZES
def test_after_rekey_the_old_key_is_not_needed(backend, data):
    create(EncryptedStore(backend, Keys([OLD])), "a", data)
    assert [rekey_file(backend, name, Keys([NEW, OLD])) for name in ("a", "a", "gone")] == [True, False, False]
    assert get(EncryptedStore(backend, Keys([NEW])), "a") == data
    with pytest.raises(WrongKey):
        get(EncryptedStore(backend, Keys([OLD])), "a")


def test_rekey_neither_accepts_a_forged_file_nor_revives_a_pruned_one(backend):
    put(EncryptedStore(backend, Keys([OLD])), "a", b"1")
    for name, data, error in (("moved", get(backend, "a"), Tampered), ("plain", b"1", NotEncrypted)):
        put(backend, name, data)
        with pytest.raises(error):
            rekey_file(backend, name, Keys([NEW, OLD]))
        assert get(backend, name) == data
    with backend.replace("a") as upload:
        upload.write(b"2")
        backend.delete("a")
        with pytest.raises(FileNotFoundError):
            upload.commit()
    assert backend.list() == ["moved", "plain"]


# -- directories


def test_files_are_private_and_synced_before_they_are_named(tmp_path, monkeypatch):
    events, link = [], os.link
    monkeypatch.setattr(storage, "sync_file", lambda descriptor: events.append(os.fstat(descriptor).st_size))
    monkeypatch.setattr(storage, "sync_folder", events.append)
    monkeypatch.setattr(os, "link", lambda *paths: (events.append("link"), link(*paths)))
    root = tmp_path / "archive"
    put(DirectoryStore(root), "a/b", b"123")
    assert events == [root, tmp_path, 3, root, "link", root / "a"]
    assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")} == {0o600, 0o700}


def test_clean_removes_only_old_unfinished_files(tmp_path):
    store = DirectoryStore(tmp_path)
    put(store, "done", b"1")
    with store.upload("killed"):
        for path in tmp_path.rglob("*"):
            os.utime(path, (0, 0))
        with store.upload("running") as running:
            assert store.clean() == 1
            running.commit()
    assert store.list() == ["done", "running"]


@pytest.mark.parametrize(("number", "message"), [(errno.ENOSPC, "No space"), (errno.EPERM, "hard links")])
def test_a_disk_error_is_a_store_error(tmp_path, monkeypatch, number, message):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "link", fail)
    with pytest.raises(StoreError, match=message):
        put(DirectoryStore(tmp_path), "a", b"1")
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_a_file_that_the_disk_cannot_read_is_damaged(tmp_path, monkeypatch):
    store, numbers = DirectoryStore(tmp_path), [errno.EACCES, errno.EIO]

    def fail(*_, **__):
        raise OSError(number := numbers.pop(), os.strerror(number))

    put(store, "a", b"1")
    monkeypatch.setattr(type(tmp_path), "open", fail)
    for kind in (BackupDamaged, StoreError):
        with pytest.raises(kind, match=str(tmp_path / "a")):
            get(store, "a")


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_only_a_prune_can_write_to_a_full_disk(tmp_path, monkeypatch, number):
    def used():
        return sum(path.stat().st_size if path.is_file() else 4_096 for path in tmp_path.rglob("*"))

    def sync(_):
        if used() > capacity:
            raise OSError(number, os.strerror(number))

    store = SubStore(EncryptedStore(DirectoryStore(tmp_path), Keys([OLD])), "history/")
    put(store, "cuts/a/1.json", b"1")
    put(store, "pieces/a/1", LARGE[:20_000])
    capacity = used()
    monkeypatch.setattr(storage, "sync_file", sync)
    with pytest.raises(StoreError, match=os.strerror(number)):
        put(store, "cuts/a/2.json", b"2")
    put(store, "pruned/a/2", b"")
    store.delete("pieces/a/1")
    store.clean()
    assert store.list() == ["cuts/a/1.json", "pruned/a/2"]
    capacity = used()  # full again, and the reserve is back
    put(store, "pruned/b/2", b"")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_root_leaves_another_users_archive_to_that_user(tmp_path):
    def access(path):
        return path.stat().st_uid, path.stat().st_gid, stat.S_IMODE(path.stat().st_mode)

    backend = DirectoryStore(tmp_path)
    store = EncryptedStore(backend, Keys([OLD]))
    os.chown(tmp_path, 1234, 1234)
    put(store, "cuts/a/1.json", b"1")
    assert {access(path)[0] for path in tmp_path.rglob("*")} == {0}  # root made this one
    shutil.rmtree(tmp_path / ".uploads")
    for path in tmp_path.rglob("*"):
        os.chown(path, 1234, 5678)
    for name in ("pruned/a/1", "pieces/b/1"):
        put(store, name, b"")
    assert {access(path) for path in tmp_path.rglob("*")} == {(1234, 5678, 0o600), (1234, 5678, 0o700)}
    os.chown(manifest := tmp_path / "cuts/a/1.json", 4321, 8765)
    manifest.chmod(0o640)
    assert rekey_file(backend, "cuts/a/1.json", Keys([NEW, OLD]))
    assert access(manifest) == (4321, 8765, 0o640)


@pytest.mark.parametrize("url", ["", "gs://bucket/a", "https://example.com/a", "s3:/bucket", "s3://", "s3:///a"])
def test_a_mistyped_url_is_not_taken_for_a_directory(url):
    with pytest.raises(StoreError, match="s3://BUCKET/PREFIX"):
        open_store(url)


# -- buckets


def test_s3_without_the_extra_says_what_to_install(monkeypatch):
    monkeypatch.delitem(sys.modules, "kvstore.backups.backup.s3")
    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(StoreError, match=r"-m pip install .boto3"):
        open_store("s3://bucket")


@pytest.mark.slow
@pytest.mark.parametrize("trait", ["ignores", (501, "NotImplemented")], ids=str)
def test_multipart_uploads_need_no_condition(request, monkeypatch, trait):
    imitate(monkeypatch, trait, ["CompleteMultipartUpload"])
    bucket = request.getfixturevalue("bucket")
    for name in ("piece", "manifest.json"):
        create(bucket, name, LARGE)
        with pytest.raises(AlreadyExists):
            create(bucket, name, LARGE + b"!")
        assert get(bucket, name) == LARGE
    assert ["-" in bucket.head(name)["ETag"] for name in ("piece", "manifest.json")] == [True, False]  # in parts?


@pytest.mark.slow
def test_a_replacement_keeps_its_condition_where_etags_have_no_quotes(request, monkeypatch):
    imitate(monkeypatch, "unquoted")
    bucket = request.getfixturevalue("bucket")
    put(EncryptedStore(bucket, Keys([OLD])), "a", b"1")
    assert rekey_file(bucket, "a", Keys([NEW, OLD]))
    assert get(EncryptedStore(bucket, Keys([NEW])), "a") == b"1"
    bucket.client.meta.events.register("before-call.s3.PutObject", lambda **_: bucket.delete("a"))
    assert not rekey_file(bucket, "a", Keys([OLD, NEW]))
    assert bucket.list() == []


@pytest.mark.slow
def test_a_versioned_bucket_shows_only_current_versions(bucket):
    bucket.client.create_bucket(Bucket="versioned")
    bucket.client.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
    backend = open_store("s3://versioned/archive")
    store = EncryptedStore(backend, Keys([OLD]))
    for name in ("a/1", "a/2"):
        put(store, name, b"first")
    store.delete("a/1")
    assert store.list() == ["a/2"]
    with pytest.raises(FileNotFoundError):
        get(store, "a/1")
    put(store, "a/1", b"second")
    with pytest.raises(AlreadyExists):
        put(store, "a/1", b"third")
    assert rekey_file(backend, "a/1", Keys([NEW, OLD]))
    assert get(EncryptedStore(backend, Keys([NEW])), "a/1") == b"second"
    assert len(bucket.client.list_object_versions(Bucket="versioned", Prefix="archive/a/1")["Versions"]) == 3


@pytest.mark.slow
@pytest.mark.parametrize("source", ["file", "process"])
def test_renewed_credentials_are_used_without_a_restart(bucket, monkeypatch, tmp_path, source):
    path, config = tmp_path / "credentials", tmp_path / "config"

    def issue(key):
        if source == "file":
            path.write_text(f"[backups]\naws_access_key_id={key}\naws_secret_access_key={SECRET_KEY}\n")
        else:
            path.write_text(json.dumps({"Version": 1, "AccessKeyId": key, "SecretAccessKey": SECRET_KEY}))

    put(bucket, "a", b"1")
    config.write_text(f"[profile backups]\ncredential_process = cat {path}\n")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_PROFILE", "backups")
    monkeypatch.setenv(
        *(("AWS_SHARED_CREDENTIALS_FILE", str(path)) if source == "file" else ("AWS_CONFIG_FILE", str(config)))
    )
    issue("withdrawn")
    store = open_store(bucket.url())
    if source == "process":  # nothing shows the change until the server refuses
        with pytest.raises(StoreError, match="InvalidAccessKeyId"):
            store.list()
    issue(ACCESS_KEY)
    assert store.list() == ["a"]


@pytest.mark.slow
def test_another_refusal_is_not_taken_for_a_lack_of_conditions(bucket):
    answers = [(400, "IncompleteBody")] + [(400, "InvalidRequest")] * 2
    bucket.client.meta.events.register(
        "before-send.s3.PutObject", lambda request, **_: refusal(request, *answers.pop()) if answers else None
    )
    for code in ("InvalidRequest", "IncompleteBody"):
        with pytest.raises(StoreError, match=code):
            bucket.has_conditional_writes()
    assert bucket.has_conditional_writes()


@pytest.mark.slow
@pytest.mark.parametrize(("operation", "data"), [("PutObject", b"1"), ("CompleteMultipartUpload", LARGE)], ids=len)
def test_a_retry_after_a_lost_response_is_not_a_conflict(bucket, operation, data):
    statuses = []

    def lose_first(response, attempts, **_):
        statuses.append(response[0].status_code)
        return 0 if attempts == 1 else None

    assert bucket.has_conditional_writes()
    bucket.client.meta.events.register_first(f"needs-retry.s3.{operation}", lose_first)
    create(bucket, "a", data)
    assert len(statuses) == 2 and statuses[0] == 200
    assert get(bucket, "a") == data


@pytest.mark.slow
def test_a_multipart_upload_begins_again_after_a_conflict(bucket):
    completed, conflicts = [], 2 * UPLOADS_MAX - 1

    def conflict(request, **_):
        completed.append(request.url)
        return refusal(request, 409, "ConditionalRequestConflict") if len(completed) <= conflicts else None

    bucket.client.meta.events.register("before-send.s3.CompleteMultipartUpload", conflict)
    with pytest.raises(Collided):
        put(bucket, "a", LARGE)
    put(bucket, "a", LARGE)
    assert (get(bucket, "a"), len(set(completed)), bucket.clean(0)) == (LARGE, conflicts + 1, 0)


@pytest.mark.slow
def test_a_conflict_with_a_request_in_flight_is_retried(bucket, monkeypatch):
    operation, data = "PutObject", b"1"
    conflicts = [(409, "ConditionalRequestConflict")] * 3
    assert bucket.has_conditional_writes()
    bucket.client.meta.events.register(
        f"before-send.s3.{operation}", lambda request, **_: refusal(request, *conflicts.pop()) if conflicts else None
    )
    with monkeypatch.context() as patch, pytest.raises(StoreError, match="ConditionalRequestConflict"):
        patch.setattr(outage, "PATIENCE_SECONDS", 0)
        bucket.list()
        create(bucket, "a", data)
    bucket.list()
    create(bucket, "a", data)
    assert get(bucket, "a") == data and not conflicts


@pytest.mark.slow
def test_a_range_costs_what_it_returns(bucket, monkeypatch):
    monkeypatch.setattr(s3, "FIRST_PAGE_KEYS", 2)
    monkeypatch.setattr(s3, "PAGE_KEYS", 3)
    names, sent = [f"a/{number:03}" for number in range(40)], []
    for name in names:
        create(bucket, name, b"")
    bucket.client.meta.events.register(
        "after-call.s3.ListObjectsV2", lambda parsed, **_: sent.extend(parsed.get("Contents", ()))
    )
    assert bucket.list("a/", "a/020", "a/026") == names[20:26]
    assert bucket.folders() == ["a"]
    assert len(sent) == 8 + 1  # three pages, and the probe
    assert bucket.list() == names


@pytest.mark.slow
@pytest.mark.parametrize("error", [None, SSLError("bad record mac")], ids=["closed", "tls"])
def test_a_broken_download_resumes_unless_it_makes_no_progress(bucket, monkeypatch, error):
    data, limit = LARGE[:1_000], 150

    class Broken(io.BytesIO):
        def read(self, size):
            if not (block := super().read(size)) and error:
                raise error
            return block

    def cut_short(parsed, **_):
        parsed["Body"] = StreamingBody(Broken(parsed["Body"].read()[:limit]), parsed["ContentLength"])

    create(bucket, "a", data)
    bucket.client.meta.events.register("after-call.s3.GetObject", cut_short)
    assert get(bucket, "a") == data
    blocks = bucket.read("a")
    next(blocks)
    bucket.delete("a")
    create(bucket, "a", data[::-1])
    with pytest.raises(StoreError, match="has changed"):
        next(blocks)
    limit = 0
    monkeypatch.setattr(outage, "PATIENCE_SECONDS", 0.3)
    with pytest.raises(StoreError):
        get(bucket, "a")


@pytest.mark.slow
def test_a_large_object_passes_through_bounded_memory(bucket):
    store, block = EncryptedStore(bucket, Keys([OLD])), LARGE[:MIB]
    tracemalloc.start()
    try:
        with store.upload("a") as upload:
            for _ in range(64):
                upload.write(block)
            upload.commit()
        assert sum(map(len, store.read("a"))) == 64 * MIB
        assert tracemalloc.get_traced_memory()[1] < 4 * s3.PART_BYTES
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_clean_aborts_only_old_uploads_of_its_own_archive(bucket):
    neighbour = open_store(bucket.url().rstrip("/") + "-2")
    with bucket.upload("a") as killed, neighbour.upload("a") as running:
        killed.write(LARGE)
        running.write(LARGE)
        assert [bucket.clean(), bucket.clean(0), bucket.clean(0)] == [0, 1, 0]
        running.commit()
    assert (bucket.list(), neighbour.list()) == ([], ["a"])


@pytest.mark.slow
def test_a_missing_bucket_or_wrong_credentials_are_not_a_missing_file(bucket, monkeypatch):
    missing = open_store("s3://no-such-bucket/a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "mistyped")
    for store, message in ((missing, "NoSuchBucket"), (open_store(bucket.url()), "SignatureDoesNotMatch")):
        with pytest.raises(StoreError, match=message):
            get(store, "a")
        with pytest.raises(StoreError, match=message):
            store.list()


def test_a_silent_server_times_out(monkeypatch):
    monkeypatch.setattr(s3, "READ_SECONDS", 0.05)
    monkeypatch.setattr(outage, "FIRST_PATIENCE_SECONDS", 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        use_endpoint(monkeypatch, f"http://127.0.0.1:{silent.getsockname()[1]}")
        with pytest.raises(StoreError, match="timeout"):
            open_store("s3://bucket").list()


@pytest.mark.parametrize("opted_in", [False, True])
def test_the_metadata_service_is_asked_only_on_request(monkeypatch, opted_in):
    """A local server stands in for the service. Other addresses cannot be resolved, so nothing can reach them."""
    requests, resolve = [], socket.getaddrinfo

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            requests.append(self.path)
            self.send_error(404)

        do_PUT = do_GET

    def only_loopback(host, *arguments, **options):
        assert host == "127.0.0.1"
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    with HTTPServer(("127.0.0.1", 0), Handler) as server, ThreadPoolExecutor(1) as pool:
        endpoint = f"http://127.0.0.1:{server.server_port}"
        use_endpoint(monkeypatch, endpoint)
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_EC2_METADATA_DISABLED"):
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint)
        monkeypatch.setenv("AWS_DEFAULTS_MODE", "auto")
        pool.submit(server.serve_forever, 0.01)
        try:
            with pytest.raises(StoreError, match="no S3 credentials"):
                open_store("s3://bucket", s3_endpoint=endpoint, s3_instance_role=opted_in).list()
        finally:
            server.shutdown()
    assert bool(requests) == opted_in
