"""Jobs, which run on a schedule on the active node, once per cluster."""
