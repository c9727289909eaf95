"""Access control lists (redis ACL): the users, and what each of them may do.

Start with `permissions`, where `User.denial` decides whether a user may run a request. `rules` parses the
rules of ACL SETUSER. `users` stores users in the replicated state, and explains the ACL version, by which the
leader refuses a write that was checked with outdated rights. The command ACL is in `server.admin.acl`.

Invariants: a `User` that is in use never changes, but is replaced. Passwords enter the log only as digests.
"""
