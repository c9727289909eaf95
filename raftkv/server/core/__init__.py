"""One replicated Redis: the protocol, the clients, the data types and their commands.

Start with `server`, which builds the parts. To follow a request, read `clients`. It parses the request with
`resp`, finds its spec in `command_table`, and checks the user's rights with `acl`. Commands on the connection
use the `session`. Commands on data go through the Raft group to the `executor`, which applies `checks` and
calls a handler in `commands`. Handlers read and change data through `keyspace` and `types`.

Invariants: the core imports no feature; features plug in through `server.Features` and the command table.
Only the leader runs a write, and the log carries the rows that the write has changed.
"""
