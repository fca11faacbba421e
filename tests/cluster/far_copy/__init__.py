"""The far copy, its takeover and its merge."""
