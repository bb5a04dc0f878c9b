"""A watch that starts at the revision of the last compaction."""

import pytest


@pytest.mark.parametrize("method", ["Put", "DeleteRange"])
def test_only_later_events_have_previous_values(etcd, prefix, method):
    etcd.call("Put", key=prefix + b"a", value=b"compacted")
    etcd.call("Put", key=prefix + b"b", value=b"kept")
    revision = etcd.call(method, key=prefix + b"a").header.revision
    etcd.call(method, key=prefix + b"b")
    etcd.call("Compact", revision=revision)
    with etcd.stream("Watch") as watch:
        span = {"key": prefix, "range_end": prefix + b"z"}
        watch.send(create_request={**span, "start_revision": revision, "prev_kv": True})
        events = []
        while len(events) < 2:
            response = watch.receive()
            assert not response.canceled
            events += response.events
    assert [one.kv.mod_revision for one in events] == [revision, revision + 1]
    assert not events[0].HasField("prev_kv") and events[1].prev_kv.value == b"kept"
