"""The names in the DNS that follow a group. Only `servers` and `updates` load dnspython."""
