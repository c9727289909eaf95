"""The long run of the library."""
