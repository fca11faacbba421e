"""The drain, which lets mail under way finish before a planned move, and sends queued mail after every move."""
