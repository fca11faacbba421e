"""`hamailctl copies merge`, on the main site and on the far server."""
