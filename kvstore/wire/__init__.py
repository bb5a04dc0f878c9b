"""What clients and nodes exchange: the frames of the client stream, and the events of a watch.

Read first: stream.

Invariant: tags and field order are wire formats. New fields go at the end and have a default.
"""
