"""The URL that `kvctl import --from-etcd` connects to."""

import pytest

from kvstore.cli.transfer.etcd_options import EtcdOptions


@pytest.mark.parametrize(
    ("given", "user", "url"),
    [
        ("etcd:2379", "root", "https://etcd:2379"),
        ("http://etcd:2379", "root", "http://etcd:2379"),
        ("[::1]:2379", "root", "http://[::1]:2379"),
        ("etcd:2379", None, "http://etcd:2379"),
    ],
)
def test_a_password_needs_tls_beyond_loopback(given, user, url):
    options = EtcdOptions(from_etcd=given, etcd_user=user)
    assert (options.url, options.ssl_context() is not None) == (url, url.startswith("https"))
