"""Alerts and metrics, computed from the status."""
