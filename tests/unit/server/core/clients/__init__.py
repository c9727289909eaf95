"""Tests of client connections, with their exact bytes."""
