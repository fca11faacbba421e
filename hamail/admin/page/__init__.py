"""The settings of the status page, and `hamailctl page enable` and `disable`. The page itself is in `cli.page`."""
