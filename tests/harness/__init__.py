"""Decides which tests run at which level, runs them, and reports the result. `python -m tests.harness` starts it."""
