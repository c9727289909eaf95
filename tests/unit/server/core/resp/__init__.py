"""Tests of the Redis protocol: parser and replies."""
