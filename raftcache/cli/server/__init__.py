"""The commands that run, configure or inspect one node on this machine.

- `serve`: `raftcache serve`, which runs a node or a supervisor of several.
- `config`: `raftcache config`, which checks and prints settings.
- `certs`: `raftcache certs`, which creates TLS certificates.
- `verify`: `raftcache debug verify`, which checks a data directory for damage.
- `wal`: `raftcache debug log`, which prints the write-ahead log.
"""
