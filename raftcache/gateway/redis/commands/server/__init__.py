"""The Redis commands about the connection and the server. They use no keys, and run on the client's node.

- `auth`: AUTH, HELLO and ACL.
- `clients`: CLIENT.
- `config`: CONFIG GET and CONFIG SET.
- `general`: PING, COMMAND, MONITOR and others.
- `info`: INFO.
- `slowlog`: SLOWLOG.
- `tracking`: CLIENT TRACKING and the other subcommands for client-side caching.
"""
