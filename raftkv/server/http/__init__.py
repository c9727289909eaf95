"""The HTTP port of a node: health, metrics, the API, and the console."""
