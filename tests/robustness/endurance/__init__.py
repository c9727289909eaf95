"""A soak test with the faults of the other runs, TLS and a backup, which also looks for leaks."""
