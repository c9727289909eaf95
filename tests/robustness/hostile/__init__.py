"""Attacks a real cluster with malicious or broken clients and peers. Only their own connections may fail."""
