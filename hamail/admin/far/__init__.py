"""The far copy: its set-up, the copier, the far server, and the merge after a takeover (ADR 60)."""
