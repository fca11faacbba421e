"""What the leader proposes: where a group runs, when a node is fenced, what expires."""
