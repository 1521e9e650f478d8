"""The byte formats of the Redis server. Nothing here does I/O or knows a command.

- `parser`: parses the bytes of a connection into commands.
- `replies`: encodes replies and errors as RESP2 or RESP3.
- `patterns`: the glob patterns of KEYS, SCAN and PSUBSCRIBE.
- `keyspace_events`: the names of keyspace events, and their encoding in the log.
- `packing`: serializes lists of byte strings for other nodes and for the Lua process.
"""
