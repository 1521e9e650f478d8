"""The server process: builds a node from its settings, connects it to the operating system, and runs it until SIGTERM.

- `process`: the composition root, which builds, starts and stops everything.
- `settings`: derives each component's limits from the configuration.
- `start_checks`: checks the settings and the formats of the data directory, before a node starts.
- `listeners`: the client ports (gRPC and Redis) and the gateway behind them.
- `access_control`: the authorizer, the thread that hashes passwords, and the audit log.
- `peer_handler`: connects the peer network to the node.
- `address_book`: remembers the addresses and boot ids of other nodes across restarts.
- `node_files`: the node's copy of the cluster metadata on disk, and the opening of its log.
- `loop`: the engine's scheduler and ticker on the asyncio event loop.
- `quarantine_gc`: deletes quarantined data once the cluster has replaced it.
- `reclaim`: frees disk space in the data directory if the disk is too full for a start.
- `telemetry`: builds the node's logger, metrics, event journal and tracer.
- `journal_file`: persists the event journal.
- `metric_samples`: reads the gauges off the engine when Prometheus scrapes.
- `system_facts`: collects the facts about this machine that `raftcache doctor` checks.
- `supervisor`: runs several nodes on one host, one in each process.
- `http`: the admin port, with probes, metrics and the web console.
- `system`: memory, file descriptors, certificates, audit files and systemd.

With `serve --processes`, the supervisor starts one ordinary node per process and takes no part in the cluster. Each
node derives its name, data directory, ports and share of memory from the host's settings and its number. The cluster
sees nodes with the same `host` label. Node 1 has the host's peer address and names its siblings when it is identified,
so `init` and `node join` need only one address for a host.

Each of these nodes listens on the host's client ports with SO_REUSEPORT, but only while it is a member and not
stopping. One inherited socket would not reset the connections that wait for a stopping node, but it spreads connections
unevenly, and grpcio cannot use it.
"""
