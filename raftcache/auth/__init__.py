"""Access control: who a client is (authentication), and what it may do (authorization).

    Credentials ─► Login ─► Authorizer ─► Permissions ─► the request goes on, or `PermissionDenied`
                               ▲    └───► AuditLog
                           AuthTable (users, roles and tokens; a part of the cluster metadata)

What is stored:
- `roles`: the rights that exist, and `Role`, a named set of them.
- `table`: `AuthTable` with all users, roles and tokens, and the pure functions that change it.
- `hashing`: how passwords and tokens are made, hashed and compared.
- `restore`: combines the table of a backup with that of the cluster into which it is restored.

What a node does with it:
- `login`: the credentials that a client has given, and what the node has concluded from them.
- `permissions`: all rights of one user, merged for quick checks.
- `password_verifier`: checks passwords off the event loop, and slows down guessing.
- `authorizer`: `Authorizer`, the one place that decides, for every protocol.
- `password_wait`: lets an asyncio task wait for the check of a password.
- `audit`: the audit log.

Access is decided once, on the client's node, before anything is proposed. The state machine never reads the table,
because replicas would not all have the same version of it. It only compares the ids of owners, which are in the log.
"""
