"""The commands for operators, such as RAFT, ACL, COMMAND, SAVE and SHUTDOWN.

Most modules are named after their command, and end with its specs. Start with `raft`, which changes the
members and the leader. `server` has ROLE, WAIT, SAVE and SHUTDOWN. `unsupported` refuses the commands that
would conflict with Raft.

The handlers keep no state. A spec names with `Needs` the part of the server that its handler gets as the
first argument. Only the leader begins a membership change. Once a change has begun, no error reply claims
that nothing was done.
"""
