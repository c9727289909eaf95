"""Compares `raftkv.replica` with PySyncObj: `python -m benchmarks.library`."""
