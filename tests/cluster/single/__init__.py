"""A single server, which is a cluster of one node."""
