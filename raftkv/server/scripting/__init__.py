"""Server-side scripting: Lua scripts (EVAL), Lua functions (FCALL), and custom Python commands.

Start with `ScriptRunner` in `runner`, which runs all three and implements `redis.call`. `commands` has the
handlers of EVAL and SCRIPT, and `functions` those of FCALL and FUNCTION. `stored_scripts` and
`stored_functions` keep the Lua code in the replicated state. `lua` is the sandbox. `python` turns functions
into commands, and `modules` loads them.

Invariants: a script that may write runs only on the leader. The log holds its changed rows, so the script
need not be deterministic. A script that exceeds a time or memory limit is rolled back completely.
"""
