"""Tests of the data model: rows, pending rows, typed values, the cache."""
