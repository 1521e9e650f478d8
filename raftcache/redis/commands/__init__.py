"""The Redis commands on keys. Each module implements one group, and lists its definitions in `COMMANDS`.

Such a command is a function of a `SlotView` and of its parsed arguments. The commands that need the client's
connection, or work on whole databases, are in `raftcache.gateway.redis.commands`. To add a command, follow "Adding a
command" in `docs/explanation/redis-protocol.md`.

- `strings`: GET, SET, INCR and the other commands on values.
- `lcs`: LCS, which compares two values.
- `bitmaps`: SETBIT, BITCOUNT, BITFIELD and the other commands on the bits of a value.
- `hyperloglog`: PFADD, PFCOUNT and PFMERGE.
- `keys`: DEL, EXISTS, EXPIRE, RENAME and the other commands on keys of any type.
- `collections`: the commands on hashes, sets, lists, sorted sets and streams.
- `listing`: KEYS, RANDOMKEY, DBSIZE and FLUSHDB as a part of a script or transaction.
- `fast_paths`: translates common commands into one operation of the state machine.
- `arguments`: parses the arguments that several commands read, or both a command and its fast path.
- `unsupported`: the Redis commands that raftcache lacks, and why.
"""
