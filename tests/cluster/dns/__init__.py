"""Names in the DNS that follow a group."""
