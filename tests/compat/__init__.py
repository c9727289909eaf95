"""Compatibility tests against real Redis servers and real applications."""
