"""`hamailctl storage` moves mail folders onto the storage, grows it, and repairs it after a restore."""
