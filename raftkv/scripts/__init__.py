"""Runs Lua 5.1 scripts in a sandbox, with the libraries of Redis and with limits on time and memory."""
