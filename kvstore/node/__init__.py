"""The composition root: builds one node from all the other packages."""

from kvstore.base.config import NodeConfig
from kvstore.node.components import NodeServer, NodeStores, NodeTransport
from kvstore.node.node import Node

__all__ = ["Node", "NodeConfig", "NodeServer", "NodeStores", "NodeTransport"]
