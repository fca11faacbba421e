"""`hamailctl pki` shows, renews and revokes the certificates of the nodes, and creates or replaces their CA."""
