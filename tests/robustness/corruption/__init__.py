"""Tests that damage to the files of one node stays on that node."""
