"""Commands about a client's connection."""
