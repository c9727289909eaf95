"""The value types of Redis, as command handlers see them."""
