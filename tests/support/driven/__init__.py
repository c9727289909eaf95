"""Complete in-process nodes. The test drives the clock, event loop, disks and network."""
