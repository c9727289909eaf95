"""The HTTP port of a node: health checks, metrics, the API and the console.

Start with `server`, which has the routes and checks logins. `api` implements the routes below /v1 by running
Redis commands through `caller`. `connections` limits time and memory. `console/` has the files of the web
page. The metrics and the cluster status come from `server.monitoring`.

An API request has the same rights and consistency as the Redis commands that it runs. All HTTP work is done
in short steps, so that it does not hold up Raft's heartbeats.
"""
