"""Serves clients: manages their connections, runs their requests, and sends the replies."""
