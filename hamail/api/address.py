"""Where the control API is reached. This imports nothing, because the help of hamailctl needs it."""

DEFAULT_SOCKET = "/run/hamail/control.sock"
PREFIX = "/v1"
