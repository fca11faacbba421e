"""What is examined before an operator's order: preflight checks, impact, schedule."""
