"""The cluster's own certificate authority and the certificates of its nodes."""
