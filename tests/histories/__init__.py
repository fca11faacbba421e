"""Random histories of mail: users, damage and hamail's procedures, on real Dovecots and a real restic repository."""
