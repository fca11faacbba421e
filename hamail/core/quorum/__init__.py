"""Majority decisions outside the log: leases, which nodes are alive, and the time."""
