"""What a node reports about itself, and the outcomes of changes to its cluster. Only values."""
