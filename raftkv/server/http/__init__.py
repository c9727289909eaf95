"""The HTTP port of a node: health checks, metrics, the API and the console.

Start with `server`, which has the routes and checks logins. `api` implements the routes below /v1 by running
Redis commands through `caller`. `metrics` is the table of Prometheus metrics, `cluster_status` collects the
reports of all nodes, and `connections` limits time and memory. `console/` has the files of the web page.
"""
