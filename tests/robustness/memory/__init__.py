"""Measures the memory of nodes as a container limit counts it, under large values and many clients."""
