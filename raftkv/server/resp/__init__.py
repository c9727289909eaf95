"""The Redis serialization protocol, versions 2 and 3: parses requests and encodes replies."""
