"""Measures how the CPU time of individual commands scales with data size, compared with Redis."""
