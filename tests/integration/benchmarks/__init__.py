"""Tests of the benchmark programs. No test asserts a speed."""
