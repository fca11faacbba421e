"""The runbook: what an administrator needs on paper, made from the current configuration."""
