"""Tests without processes. The folders mirror `raftkv/`."""
