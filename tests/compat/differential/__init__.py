"""Compares raftkv with a real redis-server, reply by reply (docs/inside/verification.md)."""
