"""What `init`, `join` and `dissolve` do for each kind of replicated data."""
