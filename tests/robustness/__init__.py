"""Soak tests: real processes under faults and hostile clients. `__main__.py` lists and runs the workloads."""
