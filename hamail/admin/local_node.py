"""The node on which this program runs."""

from pathlib import Path

from hamail.config.node_settings import load_node

NODE_CONFIG = Path("/etc/hamail/node.toml")


def is_set_up() -> bool:
    return NODE_CONFIG.exists()


def own_name() -> str:
    return load_node(NODE_CONFIG).node
