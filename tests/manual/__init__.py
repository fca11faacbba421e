"""Types the commands of the manual on real nodes. The rules are in docs/dev/manual.md."""
