"""The Redis server, on top of `raftkv.engine`: a core, and one folder per feature.

`core` is one replicated Redis. The features are `json`, `scripting`, `sharding`, `rdb`, `monitoring`,
`check`, `admin` and `sentinel`. `http` serves health checks, metrics, the API and the console.

Start with `server`, which joins the core and the features. A node starts in `main` and `lifecycle`. To follow
a request, read `core.clients`.

Invariants: the core imports no feature, and `json`, `scripting` and `sharding` do not import each other.
"""
