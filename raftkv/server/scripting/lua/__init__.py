"""Runs Lua 5.1 scripts in a sandbox, with the libraries of Redis and with limits on time and memory.

Start with `LuaEngine.run` in interpreter.py.

    interpreter.py  compiles and runs scripts
    timer.py        measures a script's time against its limits
    values.py       converts between replies and Lua values
    bytecode.py     patches compiled scripts
    decoders.py     decodes ordinary JSON and MessagePack faster than Lua can
    limits.lua      checks time and memory
    standard.lua    Lua's own libraries, made safe; patterns.lua has the string matching
    functions.lua   runs the libraries of FUNCTION LOAD
    redis.lua       the library `redis`, and the entry point that interpreter.py calls
    cjson.lua       the library `cjson`; binary.lua has `bit`, `struct` and `cmsgpack`

Invariants: one script runs at a time. No Python object or exception reaches a script, and a script can't
catch the error that ends it at a limit.
"""
