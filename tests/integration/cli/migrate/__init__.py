"""Tests of the commands that move data from and to Redis."""
