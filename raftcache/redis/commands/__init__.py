"""The Redis commands on keys. Each module implements one group, and lists its definitions in `COMMANDS`.

Such a command is a function of a `SlotView` and of its parsed arguments. The commands that need the client's
connection, or work on whole databases, are in `raftcache.gateway.redis.commands`.

- `strings`: GET, SET, INCR and the other commands on values.
- `lcs`: LCS, which compares two values.
- `bitmaps`: SETBIT, BITCOUNT, BITFIELD and the other commands on the bits of a value.
- `hyperloglog`: PFADD, PFCOUNT and PFMERGE.
- `keys`: DEL, EXISTS, EXPIRE, RENAME and the other commands on keys of any type.
- `collections`: the commands on hashes, sets, lists, sorted sets and streams.
- `listing`: KEYS, RANDOMKEY, DBSIZE and FLUSHDB as a part of a script or transaction.
- `migration`: the commands on keys that live imports and exports need.
- `fast_paths`: translates common commands into one operation of the state machine.
- `arguments`: parses the arguments that several commands read, or both a command and its fast path.
- `upgrades`: rejects new commands and options during a rolling upgrade.
- `unsupported`: the Redis commands that raftcache lacks, and why.

To add a command:

1. Write its function, and add a `RedisCommand` with Redis' flags to the module's `COMMANDS`. `runtime.syntax` explains
   how to declare its arguments. Use `paced` for a loop over many arguments, and pass `waits` if the command blocks.
   Remove it from `unsupported`, and add any new events to `protocol.keyspace_events`. If it needs the connection,
   define it with `gateway_command` instead, and list a new module of such commands in `raftcache.gateway.redis.server`.
2. Declare its rights. `readonly` needs the right to read its keys, and `write` the rights to read and write them. Pass
   `access="w"` if the reply reveals nothing about a key's content, or `access="r rw"` if the keys need different
   rights. A command without keys is for administrators only, unless it names a `RequiredRight`.
3. Add it to `tests/gateway/redis/test_rights.py`, and with the largest arguments that the limits allow to
   `tests/framework/costs/redis_commands.py`. The tests fail until it is in both. Compare its replies with those of a
   real Redis in `tests/redis/commands/`, and list it in `docs/reference/redis-commands.md`.
4. A leader of the previous release would fail on the command in the middle of a transaction. So the client's node must
   reject it until the feature level is raised: pass `handler=needs_level(...)`, also for a new option.
"""
