"""Runs a raftkv node: builds its parts, drives them from an event loop, and monitors its health and speed."""
