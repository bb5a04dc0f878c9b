"""Decodes a stored session in one call. A node does it in slices."""

from kvstore.server.state.session import Session


def decode_session(data, owner=None):
    session = Session(0, owner)
    for _ in session.load(data):
        pass
    return session
