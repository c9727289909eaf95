"""Access control lists (redis ACL): users and their permissions.

Start with `permissions`, where `User.denial` decides whether a user may run a request. `rules` parses ACL
SETUSER rules. `users` stores users in the replicated state, and explains the ACL version, which lets the
leader reject a write that was checked against stale permissions. The ACL command is in `server.admin.acl`.

Invariants: a `User` in use is replaced, never modified. Only password digests are written to the log.
"""
