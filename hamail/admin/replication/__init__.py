"""Changes what the cluster replicates, and compares the copies: `hamailctl database` and `hamailctl copies`."""
