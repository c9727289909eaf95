"""The server's settings. Start with `settings`, where `ServerConfig` adds them to those of the engine.

`sources` reads them from a file, the environment and flags. `runtime` implements CONFIG GET, SET and REWRITE,
and `tuning` lists the parameters of Redis that are accepted but have no effect. `secrets` keeps the password
and the certificates in step with their files. `memory` derives the sizes of caches, buffers and commands from
the setting of that name.
"""
