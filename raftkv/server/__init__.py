"""The Redis server, built on `raftkv.engine`: a core, and one package per feature.

`core` is a single replicated Redis. The features are `bloom`, `json`, `scripting`, `feeds`, `search`,
`sharding`, `rdb`, `monitoring`, `check`, `admin` and `sentinel`. `http` serves health checks, metrics, the
API and the console.

Start with `server`, which wires the features to the core. Node startup is in `main` and `lifecycle`. To
follow a request, read `core.clients`.

Invariants: the core imports no feature, and a feature imports only those that precede it in that list.
"""
