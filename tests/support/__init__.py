"""Clients, clocks and clusters that the tests share."""
