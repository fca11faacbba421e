"""The active node or its storage is lost, or only seems to be."""
