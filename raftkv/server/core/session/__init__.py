"""What the handlers of LOCAL commands know of a client, without sockets or the group.

Start with `session`, which has the state that commands change, such as the database, the user and the queued
transaction. `auth` checks passwords, `subscriptions` finds the receivers of a message, and `tracking` records
the keys that clients cache. The package `clients` acts on all of these.
"""
