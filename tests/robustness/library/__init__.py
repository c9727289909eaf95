"""The soak test of the library."""
