"""The benchmarked systems, one per module. Each runs as three durable processes on loopback."""
