"""The Redis server: the protocol, the commands and their data types, on top of `raftkv.engine`.

A node starts in `main` and `lifecycle`, and `server.Server` connects its components. To follow a request,
start with `clients`. It parses the request with `resp`, finds it in `command_table`, and passes it to a
handler in `commands`, directly or through `executor`. Handlers read and change data through `keyspace` and
`types`. `http` serves health checks, metrics, the API and the console.
"""
