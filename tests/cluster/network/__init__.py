"""Floating addresses, second networks, providers and load balancers."""
