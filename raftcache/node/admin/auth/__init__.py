"""The admin calls that manage access control.

- `switch`: switches access control on and off.
- `users`: adds, changes and deletes users, and changes their passwords.
- `roles`: creates, changes and deletes roles.
- `tokens`: creates and revokes API tokens.
- `libraries`: shows and deletes users' libraries of Lua functions.

What they are built from:

- `caller`: the client that makes an admin call, and the checks of its rights.
- `table_updater`: writes a change to the catalog, and waits until the nodes have it.
- `node_state`: what each node reports about its access control.
- `password_hasher`: hashes new passwords off the event loop.

A change checks its caller once more against the very table that it changes. So no call that was under way during a
revocation can undo it.
"""
