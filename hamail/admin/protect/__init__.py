"""The work behind `hamailctl protect` and `notify add`, and the service hamail-secrets."""
