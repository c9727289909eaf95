"""Commands about a node and its cluster, such as INFO, CONFIG, CLUSTER, RAFT and ACL.

Most modules are named after their command, and end with its specs for the command table. Start with `server`,
which has INFO, WAIT, SAVE and SHUTDOWN. Handlers reach the node through `session.node`, and declare
other parts with `Needs`. `membership` has what RAFT and CLUSTER share to change the members.
`report` builds the reply of RAFT INFO JSON.
"""
