"""Tests of the command families and the command table."""
