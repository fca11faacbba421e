"""hamail: failover for pairs of mail servers. See ARCHITECTURE.md for the map."""

from hamail import moved_programs

__version__ = "0.6.0"

moved_programs.install()
