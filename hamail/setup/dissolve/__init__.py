"""From a cluster back to one server: in which order, what replaces hamail, and the steps on a machine."""
