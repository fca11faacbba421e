"""Reads this node's name from node.toml, and tells whether the machine is set up as a node."""

from pathlib import Path

from hamail.config.node_settings import load_node

NODE_CONFIG = Path("/etc/hamail/node.toml")
GROWING = Path("/var/lib/hamail-single")  # This folder is there while `init` makes a pair of a single server.


def is_set_up() -> bool:
    return NODE_CONFIG.exists()


def own_name() -> str:
    return load_node(NODE_CONFIG).node
