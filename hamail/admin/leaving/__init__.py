"""Takes hamail out of service on this machine: `hamailctl dissolve` and `node erase`. Start at `dissolve`."""
