"""What a majority of the nodes says outside the log: leases, who is alive, what time it is."""
