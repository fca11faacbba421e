"""`hamailctl init --single`, which protects one server as it is, and that server's growth into a pair."""
