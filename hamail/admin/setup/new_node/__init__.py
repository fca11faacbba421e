"""The procedures that turn a machine into a node: `init`, `init --cancel` and `join`. Start reading at `base`."""
