"""Long runs with faults and hostile clients, and short versions of them."""
