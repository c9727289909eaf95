"""Tests of operation that are slow or need other programs. `make ops` runs them."""
