"""The Redis commands. Each module implements one group, and lists its definitions for the command table.

A command on keys is a function of a `SlotView`, and runs at the leader of its slot. Any other command is a function of
a `RedisClient`, and runs on the client's node. A new command also needs its costliest arguments in
`tests/framework/costs/redis_commands.py`, and a line in `tests/gateway/redis/test_rights.py`.

- `strings`: GET, SET, INCR and the other commands on values.
- `lcs`: LCS, which compares two values.
- `bitmaps`: SETBIT, BITCOUNT, BITFIELD and the other commands on the bits of a value.
- `hyperloglog`: PFADD, PFCOUNT and PFMERGE.
- `keys`: DEL, EXISTS, EXPIRE, RENAME and the other commands on keys.
- `collections`: the commands on hashes, sets, lists, sorted sets and streams.
- `listing`: SCAN, KEYS and RANDOMKEY.
- `databases`: SELECT, FLUSHDB, FLUSHALL, SWAPDB and DBSIZE.
- `transactions`: MULTI, EXEC and WATCH.
- `scripting`: EVAL, FCALL, SCRIPT and FUNCTION.
- `pubsub`: SUBSCRIBE, PUBLISH and PUBSUB.
- `cluster`: CLUSTER, READONLY and the redirection MOVED.
- `server`: the commands about the connection and the server, such as AUTH, CLIENT, CONFIG and INFO.
- `fast_paths`: runs common commands as one operation.
- `arguments`: parses the arguments that several commands read, or both paths of one.
- `unsupported`: the Redis commands that raftcache lacks, and why.
"""
