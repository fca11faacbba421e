"""`hamailctl report`: an archive for an expert, without secrets."""
