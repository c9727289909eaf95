"""Stores the rows of the state machine on disk, and makes, receives and installs snapshots of them."""
