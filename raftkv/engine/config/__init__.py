"""The engine's settings. Start with `settings`, where each field of `EngineConfig` is one.

`values` and `addresses` parse and check single values. `RuntimeSettings` holds those of a running node.
"""
