"""Records replies of real nodes under faults, and checks that they are linearizable."""
