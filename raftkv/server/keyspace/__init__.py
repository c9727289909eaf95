"""The keyspace: keys with typed values and expiry times, stored as rows of an ordered key-value store."""
