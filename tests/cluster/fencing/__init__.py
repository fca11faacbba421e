"""Fence devices, and failover without one."""
