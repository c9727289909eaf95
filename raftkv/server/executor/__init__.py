"""The state machine: runs commands at the leader, and stores the rows of entries on every node."""
