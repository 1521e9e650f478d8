"""The code that tests share: clusters, fakes, models and clients. It contains no tests.

Clusters, from the smallest to the most real:
- `raft`: Raft groups in memory, with invariants that are checked after every step.
- `nodes`: clusters of whole nodes in one thread, on simulated disks and an in-memory network.
- `processes`: clusters of real processes, and the clients and programs that run beside them.
- `deployments`: clusters that are installed from the files in `deploy/`, as an operator would.

Support for the tests of one part:
- `cli`: a fake admin service, and a shell that runs the `raftcache` command.
- `client`: a scripted driver for the Python client, and programs that use the client.
- `costs`: the costliest requests, and nodes that measure what a request costs.
- `eviction`: request traces and reference implementations of the eviction policies.
- `fakes`: in-memory replacements for the disk, the clock, threads and LMDB.
- `gateway`: gRPC and Redis gateways over nodes in the test's own process.
- `migration`: real Redis servers to follow, random writes for them, and the follower as a process.
- `network`: peers, HTTP/2 clients and servers that a test controls frame by frame.
- `statemachine`: one shard's state machine in memory, and generated commands for it.
- `storage`: drivers and models for the write-ahead log and the stored state.
- `auth`: users, roles and logins, and an authorizer whose table a test changes.
- `deploy_tools`: the paths of `deploy/`, and a way to run its linters.
- `documents`: runs the code blocks of a document.
- `golang`: builds Go programs against the Go client.
- `grpc_java`: builds Java programs against a generated stub.
- `properties`: the alphabet of property tests, and their number of examples.
- `resources`: small disks, slow disks, memory limits and cold pages for real processes.
- `settings`: changes settings by their names alone.
- `skips`: the line that summarizes the skipped tests of a run.
- `sources`: the project's own files, for the tests that check its rules.
- `spans`: a tracer that records its spans.
"""
