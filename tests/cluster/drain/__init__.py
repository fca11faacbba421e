"""Planned moves that no sender notices."""
