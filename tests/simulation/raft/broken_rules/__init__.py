"""Deliberate violations of the rules that keep raftkv safe: changed processes and cores, patched functions.

There is one file per subject. Each function breaks the rule in its docstring, and returns the process to run.
`test_broken_rules` and the similar test modules say which property must detect it.
"""
