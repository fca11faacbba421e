"""The sync of settings between the mail servers."""
