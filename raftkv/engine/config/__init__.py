"""The settings of a node: their definitions and checks, the sources they are read from, and CONFIG SET."""
