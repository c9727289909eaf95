"""Mutation testing: deliberate bugs in raftkv, each with the test that must detect it.

`catalog/` lists the mutants, `mutant.py` has the patch helpers, and `make test-mutants` runs them.
Ordinary tests import nothing from this package.
"""
