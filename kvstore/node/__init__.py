"""The composition root: builds one node from all the other packages, starts it and stops it.

Read first: node (`Node._start` lists the stages), then components (the I/O that the simulation replaces) and wiring
(who hears of which event). The other modules, by topic:

    who it is        identity, member_file, own_membership
    refused starts   older_peers, requirements, duplicates
    lost files       set_aside, replacement, health_file
    ports            http, gossip; etcd, with etcd_rejoin and etcd_urls
    while it runs    credentials, gauges, storage_gauges

The subpackage supervisor/ runs several nodes as one host, each in a process of its own.

Invariant: no Raft group runs before `identity.cluster` is durable, and no Raft message or gossip is sent before
           `identity.boots` is, which orders the processes that have used the directory.
Invariant: the checks that ask other nodes pass before the directory's format is raised, a group runs or gossip is sent.
Invariant: components stop in the reverse order of their start, also after a failed start. A kill at any point is as
           safe as a stop.
Invariant: a fatal error (failed commit, broken invariant) sets `Node.fatal`, and the node does no work after it.
           FileDamaged is the exception: the node still stops gracefully, and its `successor` repairs the file.
"""

from kvstore.node.components import NodeServer, NodeStores, NodeTransport
from kvstore.node.node import Node
from kvstore.server.config.node import NodeConfig

__all__ = ["Node", "NodeConfig", "NodeServer", "NodeStores", "NodeTransport"]
