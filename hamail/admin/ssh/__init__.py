"""All that hamail does over SSH: the command lines, the keys, and typed requests to another server."""
