"""Runs the benchmarks with the disk and network latency of a cloud, simulated on one Linux machine."""
