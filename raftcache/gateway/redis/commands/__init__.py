"""The Redis commands that run on the client's node, because they need its connection or work on whole databases.

Each is a function of a `RedisClient`. Each module implements one group, and lists its definitions for the command table.
The commands on keys are in `raftcache.redis.commands`.

- `definition`: `gateway_command`, with which the other modules define their commands.
- `listing`: SCAN, KEYS and RANDOMKEY.
- `databases`: SELECT, FLUSHDB, FLUSHALL, SWAPDB, DBSIZE and COPY.
- `database_changes`: how such commands change the list of namespaces.
- `transactions`: MULTI, EXEC and WATCH.
- `refill`: a transaction that flushes a large database.
- `migration`: MIGRATION, for live imports and exports.
- `scripts`: EVAL, EVALSHA, FCALL and the script cache.
- `functions`: FUNCTION, which manages the libraries.
- `script_kill`: SCRIPT KILL and FUNCTION KILL.
- `pubsub`: SUBSCRIBE, PUBLISH and PUBSUB.
- `cluster`: CLUSTER, READONLY and the redirection MOVED.
- `auth`: AUTH, HELLO and ACL.
- `clients`: CLIENT.
- `tracking`: CLIENT TRACKING and the other subcommands for client-side caching.
- `config`: CONFIG GET and CONFIG SET.
- `info`: INFO.
- `slowlog`: SLOWLOG.
- `general`: PING, COMMAND, MONITOR and others.
"""
