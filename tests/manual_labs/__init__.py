"""Labs and steps that single pages of the manual bring along (docs/dev/manual.md)."""
