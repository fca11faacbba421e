"""hamail: failover for pairs of mail servers. See ARCHITECTURE.md for the map."""

__version__ = "0.7.0.dev0"
