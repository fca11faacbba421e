"""The one way to write and run a command that changes a server in several steps (ADR 61). Start at `model`."""
