"""A cluster on three whole Debian machines under QEMU. `make machines` runs it; see docs/dev/lab.md."""
