"""The mail store of a group and its users, as backups, restores and the far copy see them."""
