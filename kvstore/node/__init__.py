"""The composition root: builds one node from all the other packages."""

from kvstore.node.components import NodeServer, NodeStores, NodeTransport
from kvstore.node.node import Node
from kvstore.server.config.node import NodeConfig

__all__ = ["Node", "NodeConfig", "NodeServer", "NodeStores", "NodeTransport"]
