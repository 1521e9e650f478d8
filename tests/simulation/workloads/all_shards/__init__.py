"""Clients whose calls involve all shards, so that a split may replace a shard in the middle of a call.

- `sequential`: their base class, for clients that are written as generators.
- `backups`: `raftcache backup save`.
- `save_command`: runs that blocking command in simulated time.
- `flushes`: FLUSHDB, through the Redis server.
- `namespaces`: conversions, drops and restores of a database that is in use.
- `ranges`: counts, listings and range deletes, through the gRPC service.
"""
