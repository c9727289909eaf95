"""Tests of the membership of a cluster."""
