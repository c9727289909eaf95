"""Measures how the processor time of single commands grows with their data, compared with Redis."""
