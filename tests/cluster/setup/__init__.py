"""From one server to a pair, and back."""
