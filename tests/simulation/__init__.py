"""Deterministic simulations of whole clusters, with virtual time and seeded faults."""
