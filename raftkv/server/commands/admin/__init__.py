"""Commands about a node and its cluster."""
