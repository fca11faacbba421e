"""The WireGuard tunnel that `init` and `join` set up between rented servers (ADR 92)."""
