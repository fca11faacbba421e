"""The resource that keeps a far copy up to date. The copying itself is in hamail.admin.far."""
