"""The commands for operators, such as RAFT, ACL, COMMAND, SAVE and SHUTDOWN.

Most modules are named after their command, and end with its specs. Start with `raft`, which changes the
members and the leader. `server` has ROLE, WAIT, SAVE and SHUTDOWN. `unsupported` refuses the commands that
would conflict with Raft.

The handlers keep no state: each declares the part of the server that it `Needs`. Only the leader begins a
change of the members, and no error says that nothing was done once a change has begun.
"""
