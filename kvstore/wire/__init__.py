"""What clients and nodes exchange: the frames of the client stream, the events of a watch, and the channels for both.

Read first: stream, then channel. Peers use the same channels, time limits (progress), certificate rules (trust) and
lookups (host_names).

Invariant: tags and field order are wire formats. New fields go at the end and have a default.
"""
