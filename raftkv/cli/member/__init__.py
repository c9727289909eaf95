"""`raftkv member`, `transfer-leader` and `drain`. `main` has the commands, and the others send requests."""
