"""Jobs, backups and restores."""
