"""The default name of a backup's resource. This imports nothing, because the help of hamailctl needs it."""

FIRST = "backup"  # The name of the resource for the first repository.
