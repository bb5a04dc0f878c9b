"""The parts of `kvstore install` that need no systemd. tests/deploy has the others."""

import logging

import pytest

from kvstore.cli.deploy.install import waiting_reason
from kvstore.cli.server.logs import JsonFormatter


@pytest.mark.parametrize("formatter", [logging.Formatter(), JsonFormatter("n1")], ids=["text", "json"])
def test_the_latest_reason_for_waiting_is_read_from_either_log_format(formatter):
    messages = ("waiting for the cluster: waiting for n2, n3", "waiting for the cluster: waiting for n3", "7", "other")
    log = [formatter.format(logging.makeLogRecord({"name": "kvstore", "msg": one})) for one in messages]
    assert waiting_reason(log) == "waiting for n3"
    assert waiting_reason(log[2:]) == "other hosts do not answer"
