"""`raftkv member` and `raftkv transfer-leader`. `main` has the commands, and `leader` sends requests."""
