"""What commands know of a client."""
