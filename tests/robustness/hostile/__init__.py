"""Attacks on a real cluster by strangers, broken clients and broken nodes. Only their connections may end."""
