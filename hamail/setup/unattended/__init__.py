"""The answer file of `hamailctl init` and `join`: its template, its reader, and its comparison with a cluster."""
