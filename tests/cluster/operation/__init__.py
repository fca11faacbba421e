"""The commands that an administrator uses on a running cluster."""
