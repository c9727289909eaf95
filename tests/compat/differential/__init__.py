"""Compares raftkv with a real redis-server, reply by reply (docs/internals/verification.md)."""
