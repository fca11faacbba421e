"""A server's own disk that DRBD is to mirror: whether it can be used, room for the meta-data, and the switch."""
