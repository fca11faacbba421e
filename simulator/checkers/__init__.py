"""Judges of a simulated run. They look at the true state of the world and trust no node."""
