"""Scripted sequences of faults that random runs reach rarely.

Each test runs on a `Stage`, which checks all safety properties after every step, so many tests need no
assertion of their own. The mutants in `tests/mutants/catalog/raft_*.py` show which bugs they detect.
"""
