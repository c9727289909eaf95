"""Comparisons with a real Redis, and real applications."""
