"""Sends snapshots of the state to followers that lack too much of the log, and to backup clients."""
