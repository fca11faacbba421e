"""DRBD and the replicated databases."""
