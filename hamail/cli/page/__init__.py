"""The status page for the browser: what it shows, its server, and `hamailctl page` (ADR 39)."""
