"""Builds a joining mail server from a bare Debian, after the first server. Start reading at `build`."""
