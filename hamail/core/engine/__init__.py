"""Joins all decisions into one engine: events in, effects out."""
