"""Checks, alerts and what the administrator is shown."""
