"""The Redis commands about the connection and the server. They use no keys, and run on the client's node.

- `auth`: AUTH, HELLO and ACL.
- `clients`: CLIENT.
- `general`: PING, CONFIG GET and COMMAND.
- `info`: INFO.
- `slowlog`: SLOWLOG.
"""
