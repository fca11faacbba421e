"""The package, its units and upgrades."""
