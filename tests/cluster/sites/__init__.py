"""Clusters in two sites."""
