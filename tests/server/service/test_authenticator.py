"""Credentials, grants and rate limits, without a node."""

import itertools
import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.base.errors import StartRefused, Unauthenticated, Unavailable
from kvstore.base.rate_limit import KEYS_MAX, Throttle
from kvstore.server.api.http.identity import identify
from kvstore.server.config.cluster_secrets import NO_SECRET, effective_secrets
from kvstore.server.config.node import NodeConfig, Phase
from kvstore.server.meta.policy import Grant, Policy, hash_token
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.metrics import Metrics
from kvstore.server.service.audit import EVENTS_BURST, AuditLog
from kvstore.server.service.authenticator import Authenticator
from kvstore.server.service.principal import Principal
from tests.server.service.audit_file import audit_text
from tests.server.service.secured import bearer, credential, token


@pytest.fixture
def clock():
    clock = Mock(now=0)
    clock.wall_ms = clock.boot_ms = lambda: clock.now
    return clock


@pytest.fixture
def auth(clock):
    config = NodeConfig(name="n1", data=Path("unused"), root_tokens=(token("root"),))
    return Authenticator(config, PolicyCache(), clock, Metrics(node="n1", process=False))


def name_of(auth, caller):
    try:
        return auth.principal(caller).name
    except Unauthenticated:
        return None


def test_without_a_policy_only_root_works(auth):
    assert name_of(auth, identify(auth, bearer("root"), None)) == "root"
    with pytest.raises(Unavailable):
        auth.principal(identify(auth, bearer("app"), None))


@pytest.mark.parametrize("phase", Phase)
def test_a_peer_without_the_secret_is_recognized_until_it_is_required(auth, phase):
    for secrets in ((), (NO_SECRET,)):
        auth.set_secrets(secrets)
        signature = auth.peer_signature("/v1/stream")
        auth.set_secrets(effective_secrets([b"secret"], phase))
        assert auth.peer("", signature, "/v1/stream", "").peer == (phase != Phase.REQUIRE)


def test_current_and_previous_tokens_expire(auth, clock):
    app = credential("app", expires_ms=20, previous_hash=hash_token(token("old")), previous_expires_ms=10)
    auth.policy.learn(Policy(1, {"app": app}))
    callers = [identify(auth, bearer(name), None) for name in ("old", "app")]
    for now, names in ((9, ["app", "app"]), (10, [None, "app"]), (20, [None, None])):
        clock.now = now
        assert [name_of(auth, caller) for caller in callers] == names


def test_a_certificate_needs_a_credential_that_allows_it_and_expires(auth, clock):
    def caller(name):
        certificate = {"subject": ((("commonName", name),),), "notAfter": "Jan  1 00:00:01 1970 GMT"}
        return identify(auth, {}, Mock(get_extra_info={"peercert": certificate}.get))

    names = ("app", "token-only", "root")
    auth.policy.learn(Policy(1, {name: credential(name, certificate=name != "token-only") for name in names}))
    assert [name_of(auth, caller(name)) for name in names] == ["app", None, None]
    for header in ("Bearer app", "Bearer", "Bearer \udcff", "Basic eDp5", token("root")):
        assert name_of(auth, identify(auth, {"Authorization": header}, None)) is None
    clock.now = 1_000
    assert name_of(auth, caller("app")) is None


def test_a_range_is_covered_exactly_if_all_its_keys_have_the_prefix():
    def words(alphabet, length):
        return [bytes(word) for size in range(length + 1) for word in itertools.product(alphabet, repeat=size)]

    bounds, keys = words((0, 1, 255), 2), words((0, 1, 2, 255), 3)
    for prefix, start, end in itertools.product(bounds, repeat=3):
        if inside := [key for key in keys if start <= key and (not end or key < end)]:
            covered = Principal("p", "", [Grant("k", "read", prefix)]).covers("k", "read", start, end)
            assert covered == all(key.startswith(prefix) for key in inside), (prefix, start, end)


def test_the_throttle_has_bounded_memory():
    throttle = Throttle(per_second=1, burst=1)
    assert all(throttle.allows(str(number), 0) for number in range(2 * KEYS_MAX))
    assert len(throttle._buckets) == KEYS_MAX


def test_a_flood_of_denials_is_bounded_and_hides_no_admin_action(tmp_path, clock):
    metrics = Metrics(node="n1", process=False)
    audit = AuditLog(tmp_path / "audit", "n1", clock, metrics)
    for _ in range(EVENTS_BURST + 5):
        audit.record("forbidden", action="two\nlines\udcff")
    audit.record("admin")
    clock.now = 1_000
    audit.record("forbidden")
    admin, last = map(json.loads, audit_text(audit.path).splitlines()[EVENTS_BURST:])
    assert (admin["event"], last["dropped_before"], metrics.audit_dropped) == ("admin", 5, 5)
    with pytest.raises(StartRefused, match="--audit-log"):
        AuditLog(tmp_path, "n1", clock, metrics)
