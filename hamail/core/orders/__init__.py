"""Checks before an administrator's command: preflight, impact, schedule."""
