"""Runs Lua 5.1 scripts in a sandbox, with Redis's Lua libraries and with time and memory limits.

Start with `LuaEngine.run` in interpreter.py.

    interpreter.py  compiles and runs scripts
    timer.py        measures a script's time against its limits
    values.py       converts between replies and Lua values
    bytecode.py     patches compiled scripts
    decoders.py     decodes ordinary JSON and MessagePack faster than Lua can
    limits.lua      checks time and memory
    standard.lua    the sandboxed standard library; patterns.lua has the pattern matching
    functions.lua   runs library code for FUNCTION LOAD
    redis.lua       the `redis` library, and the entry point that interpreter.py calls
    cjson.lua       the `cjson` library; binary.lua has `bit`, `struct` and `cmsgpack`

Invariants: one script runs at a time. No Python object or exception reaches a script, and a script can't
catch the error that aborts it when it exceeds a limit.
"""
