"""`raftkv status`: asks each node for its report, and prints the verdict. Start with `main`."""
