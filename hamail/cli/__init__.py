"""hamailctl: its commands and screens."""
